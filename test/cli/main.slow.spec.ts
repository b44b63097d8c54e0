import { spawn } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import type { LockStrategy } from '../../libs/lock/src/contracts/lock-strategy';
import { redisLock } from '../../libs/lock/src/entries/redis';
import { ExitCode } from '../../libs/lock/src/cli/argument-parser';
import { needsLinux } from '../support/not-run';

const MAIN = compiledWorker(join(__dirname, '../../libs/lock/src/cli/main.ts'));

interface Ending {
  readonly code: number | null;
  readonly stdout: string;
  readonly stderr: string;
}

describe('the program', () => {
  let server: RedisServer;
  let holder: LockStrategy;

  beforeAll(async () => {
    server = await startRedis();
    holder = redisLock({ url: server.url })({ strategy: 'redis', get: () => undefined as never });
  });
  afterAll(async () => {
    await holder.close?.();
    await server.stop();
  });

  it('ends by itself, with what it found on stdout and in its exit code', async () => {
    const { token } = await holder.acquire({ key: 'job', waitTime: 0, ttl: 60_000, holdAtLeast: 0 });
    const [held, unanswered, away, version] = await Promise.all([
      endingOf(['inspect', 'job', '--json', '--redis', server.url]),
      endingOf(['release', 'job', '--redis', server.url]),
      endingOf(['inspect', 'job', '--json', '--redis', 'redis://127.0.0.1:1']),
      endingOf(['--version']),
    ]);
    expect(JSON.parse(held.stdout)).toMatchObject({ key: 'job', held: true, holders: [{ token }] });
    expect([held.code, held.stderr]).toEqual([ExitCode.DONE, '']);
    expect(unanswered.stderr).toContain('Use --yes');
    expect(unanswered.code).toBe(ExitCode.NOT_RELEASED);
    // The log lines of the strategy would stand among the JSON.
    expect([away.code, away.stdout]).toEqual([ExitCode.UNREACHABLE, '']);
    expect(version.stdout).toBe(`${publishedVersion()}\n`);
  });

  it.each([['list', '--watch'], ['inspect']])(
    'ends as if its output were read when the reader of %s has left',
    async (...args) => {
      const key = `for-${args[0]}`;
      await holder.acquire({ key, waitTime: 0, ttl: 60_000, holdAtLeast: 0 });
      const child = spawn(process.execPath, nodeArguments([...args, key, '--redis', server.url]));
      child.stdout.destroy();
      let stderr = '';
      child.stderr.on('data', (chunk: Buffer) => (stderr += chunk.toString()));
      const code = await new Promise((resolve) => child.once('close', resolve));
      expect([code, stderr]).toEqual([ExitCode.DONE, '']);
    },
  );

  it('waits for a reader that is slow, as `less` is', async () => {
    const request = { key: 'hot', waitTime: 60_000, ttl: 60_000, holdAtLeast: 0 };
    await holder.acquire(request);
    const waiters = Array.from({ length: 5_000 }, () => holder.acquire(request).catch(() => undefined));
    const length = async (): Promise<number> => (await holder.inspect?.('hot'))?.waiters.length ?? 0;
    await eventually('all wait', async () => (await length()) === waiters.length);
    const line = [process.execPath, ...nodeArguments(['inspect', 'hot', '--json', '--redis', server.url])];
    const slow = '{ dd bs=1 count=1; sleep 3; cat; }';
    const { stdout } = await endingOfProgram('sh', ['-c', `${line.join(' ')} | ${slow}`]);
    expect(stdout.length).toBeGreaterThan(65_536);
    expect(JSON.parse(stdout)).toMatchObject({ key: 'hot', held: true });
  });

  // `script` gives it a terminal.
  it.each<[string, string, ExitCode]>([
    ['takes "y" for a yes', 'y\\n', ExitCode.DONE],
    ['takes a bare return for a no', '\\n', ExitCode.NOT_RELEASED],
    ['takes the end of the input for a no', '\\004', ExitCode.NOT_RELEASED],
  ])('%s', async (_what, typed, code) => {
    needsLinux('the test uses the options of its `script`');
    const key = `answer:${typed}`;
    await holder.acquire({ key, waitTime: 0, ttl: 60_000, holdAtLeast: 0 });
    const command = [process.execPath, ...nodeArguments(['release', key, '--redis', server.url])];
    const line = command.map((word) => `'${word}'`).join(' ');
    const ending = await endingOfProgram(
      'script',
      ['--quiet', '--return', '--command', line, '/dev/null'],
      typed,
    );
    expect(ending.stdout).toContain('that may still be running? [y/N]');
    expect(ending.code).toBe(code);
    expect((await holder.inspect?.(key))?.held).toBe(code !== ExitCode.DONE);
  });
});

function endingOf(args: readonly string[]): Promise<Ending> {
  return endingOfProgram(process.execPath, nodeArguments(args));
}

function nodeArguments(args: readonly string[]): readonly string[] {
  return [MAIN, ...args];
}

/** @param typed - what is typed when it asks, in the escapes of JSON */
function endingOfProgram(file: string, args: readonly string[], typed?: string): Promise<Ending> {
  return new Promise((resolve, reject) => {
    const child = spawn(file, [...args], { stdio: ['pipe', 'pipe', 'pipe'] });
    let [stdout, stderr] = ['', ''];
    child.stdout.on('data', (chunk: Buffer) => {
      stdout += chunk.toString();
      if (typed !== undefined && stdout.includes('[y/N]') && !child.stdin.writableEnded) {
        child.stdin.end(typed.replaceAll('\\n', '\n').replaceAll('\\004', '\u0004'));
      }
    });
    child.stderr.on('data', (chunk: Buffer) => (stderr += chunk.toString()));
    if (typed === undefined) child.stdin.end();
    child.once('error', reject);
    child.once('close', (code) => resolve({ code, stdout, stderr }));
  });
}

function publishedVersion(): string {
  const manifest = readFileSync(join(__dirname, '../../libs/lock/package.json'), 'utf8');
  return (JSON.parse(manifest) as { readonly version: string }).version;
}
