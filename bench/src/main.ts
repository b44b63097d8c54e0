import { mkdir, readFile, writeFile } from 'node:fs/promises';
import { loadavg } from 'node:os';
import { basename, dirname, join, resolve } from 'node:path';
import { parseArgs } from 'node:util';
import { format, type FormatConfig } from 'oxfmt';
import { startRedis, type RedisServer } from '../../test/support/servers/redis-server';
import { provideServer } from '../../test/support/servers/provide-servers';
import type { Benchmark, Report, Settings } from './benchmark';
import { earlier } from './benchmarks/earlier';
import { ALL_BENCHMARKS } from './benchmarks/index';
import { describeMachine } from './report/machine';
import { writeFigures, writeTargets, type Results } from './report/page';
import { draw } from './report/plots';
import { forTerminal, targetTable } from './report/tables';
import { sentence } from './workers/worker';

const ROOT = join(__dirname, '../../../..');
const FIGURES = join(ROOT, 'bench/figures.md');
const TARGETS = join(ROOT, 'bench/targets.md');
const BYPASS = 64;
const DELAY = 1;

async function main(): Promise<void> {
  const known = ALL_BENCHMARKS.map(({ name }) => name);
  const commandLine = readCommandLine(process.argv.slice(2), known);
  const { names, against } = commandLine;
  const loadBefore = loadavg()[0] ?? NaN;
  const isAll = names.length === 0 && against === undefined;
  const runs = ALL_BENCHMARKS.filter(({ name }) => isAll || names.includes(name));
  if (against !== undefined) runs.push(earlier(against));
  const reports: Record<string, Report> = {};
  const errors: Record<string, string> = {};
  for (const kind of ['redis', 'postgresql'] as const) {
    await provideServer(kind, { say: (line) => console.log(line) });
  }
  for (const [at, run] of runs.entries()) {
    console.log(`\n[${at + 1}/${runs.length}] ${run.name}: ${run.subject}`);
    const startedAt = performance.now();
    try {
      const report = await play(run, commandLine);
      reports[run.name] = report;
      for (const table of report.tables) console.log(forTerminal(table));
    } catch (error) {
      errors[run.name] = sentence(error);
      console.log(
        `it did not run: ${error instanceof Error ? (error.stack ?? error.message) : String(error)}`,
      );
    }
    say(run, `took ${Math.round((performance.now() - startedAt) / 1_000)} s`);
  }
  const targets = Object.values(reports).flatMap((report) => report.targets);
  console.log(forTerminal(targetTable(targets)));
  if (Object.keys(errors).length > 0) process.exitCode = 1;
  // A part of the benchmarks, or of the contestants, is only for looking at, unless `--update` asks for more.
  const isUpdate = commandLine.update && names.length > 0;
  if (isUpdate && process.exitCode === 1) return;
  if (commandLine.out === undefined && !isUpdate && !isWhole(commandLine)) return;
  const machine = describeMachine(loadBefore);
  await publish({ date: new Date().toISOString(), machine, reports, errors, isUpdate }, commandLine.out);
}

/** @param out - the folder for the pages and pictures, in place of their own */
async function publish(results: Results, out: string | undefined): Promise<void> {
  const figures = writeFigures(await readFile(FIGURES, 'utf8'), results);
  const targets = writeTargets(await readFile(TARGETS, 'utf8'), figures, results);
  const style = JSON.parse(await readFile(join(ROOT, '.oxfmtrc.json'), 'utf8')) as FormatConfig;
  if (out !== undefined) await mkdir(out, { recursive: true });
  for (const [page, text] of [
    [FIGURES, figures],
    [TARGETS, targets],
  ] as const) {
    const { code } = await format(page, text, style);
    await writeFile(out === undefined ? page : join(out, basename(page)), code);
  }
  await draw(
    Object.values(results.reports).flatMap(({ plots }) => plots),
    join(out ?? dirname(FIGURES), 'figures'),
  );
}

/** What was asked for. */
interface CommandLine {
  /** The benchmarks to run, all where there are none. */
  readonly names: readonly string[];
  readonly seconds: number | undefined;
  readonly strategies: readonly string[] | undefined;
  readonly bypass: number;
  readonly delay: number;
  /** The commit whose free locks and sales are compared with today's. */
  readonly against: string | undefined;
  /** The folder for the pages and their pictures, in place of their own. */
  readonly out: string | undefined;
  /** Whether the named benchmarks replace their figures and targets in the pages. Those of the others stay. */
  readonly update: boolean;
}

function readCommandLine(args: readonly string[], known: readonly string[]): CommandLine {
  const { positionals, values } = parseArgs({
    args: [...args],
    allowPositionals: true,
    options: {
      seconds: { type: 'string' },
      strategies: { type: 'string' },
      bypass: { type: 'string', default: String(BYPASS) },
      delay: { type: 'string', default: String(DELAY) },
      against: { type: 'string' },
      out: { type: 'string' },
      update: { type: 'boolean', default: false },
    },
  });
  const unknown = positionals.filter((name) => !known.includes(name));
  if (unknown.length > 0) throw new Error(`No benchmark "${unknown.join('", "')}": ${known.join(', ')}.`);
  const commandLine = {
    names: positionals,
    seconds: values.seconds === undefined ? undefined : positive('seconds', values.seconds),
    strategies: values.strategies?.split(','),
    bypass: positive('bypass', values.bypass),
    delay: positive('delay', values.delay),
    against: values.against,
    out: values.out && resolve(values.out),
    update: values.update,
  };
  if (commandLine.update && !hasUsualSettings(commandLine))
    throw new Error('--update publishes figures, so it takes only the names of benchmarks, and --out.');
  return commandLine;
}

function positive(option: string, text: string): number {
  const value = Number(text);
  if (!(value > 0)) throw new Error(`--${option} must be a number above 0, not "${text}".`);
  return value;
}

function isWhole(commandLine: CommandLine): boolean {
  return commandLine.names.length === 0 && hasUsualSettings(commandLine);
}

function hasUsualSettings({ strategies, seconds, bypass, delay, against }: CommandLine): boolean {
  return (
    against === undefined &&
    strategies === undefined &&
    seconds === undefined &&
    bypass === BYPASS &&
    delay === DELAY
  );
}

async function play(benchmark: Benchmark, commandLine: CommandLine): Promise<Report> {
  const servers: RedisServer[] = [];
  const settings: Settings = {
    seconds: commandLine.seconds ?? benchmark.seconds,
    strategies: commandLine.strategies,
    bypass: commandLine.bypass,
    delay: commandLine.delay,
    progress: (line) => say(benchmark, line),
    async startRedis() {
      const server = await startRedis();
      servers.push(server);
      return server;
    },
  };
  try {
    return await benchmark.run(settings);
  } finally {
    await Promise.all(servers.map((server) => server.stop()));
  }
}

function say({ name }: Benchmark, line: string): void {
  const time = new Date().toISOString().slice(11, 19);
  console.log(`  ${time} ${name}: ${line}`);
}

void main().then(
  () => process.exit(),
  (error: unknown) => {
    console.error(error instanceof Error ? error.message : error);
    process.exit(1);
  },
);
