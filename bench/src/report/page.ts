import type { Report } from '../benchmark';
import type { Machine } from './machine';
import { digits, forMarkdown, targetTable } from './tables';

/** What is written down of a run. */
export interface Results {
  readonly date: string;
  readonly machine: Machine;
  readonly reports: Readonly<Record<string, Report>>;
  readonly errors: Readonly<Record<string, string>>;
  /** Whether only some benchmarks ran. The pages then keep what they say about the others, and about their machine. */
  readonly isUpdate: boolean;
}

/** Puts the figures of a run between the marks of the page. A benchmark without a mark shows only its targets. */
export function writeFigures(page: string, { reports, machine, date, errors, isUpdate }: Results): string {
  const versions = Object.entries({ Node: machine.node, ...machine.servers, ...machine.packages })
    .map(([name, version]) => `${name} ${version}`)
    .join(', ');
  const ofBenchmarks: [string, string][] = [
    ...Object.entries(reports).map(([name, { tables, plots }]): [string, string] => [
      name,
      [...plots.map(({ file }) => `![${name}](figures/${file})`), ...tables.map(forMarkdown)].join('\n\n'),
    ]),
    ...Object.keys(errors).map((name): [string, string] => [name, 'It did not run.']),
  ];
  const marked = ofBenchmarks.filter(([name]) => page.includes(markOf(name)));
  const circumstances =
    `Measured on ${date.slice(0, 10)}: ${machine.cpu}, ${machine.cores} cores, ${machine.memory}, ${machine.system}, ` +
    `load ${digits(machine.loadBefore)} before the run.`;
  const sections: [string, string][] = isUpdate
    ? marked.map(([name, text]) => [name, `${text}\n\n${circumstances} Node ${machine.node}.`])
    : [['machine', `${circumstances} ${versions}.`], ...marked];
  return sections.reduce(replaceSection, page);
}

/**
 * Puts the targets of a run between the marks of their page.
 *
 * @param figures - the page of figures. A benchmark that has its tables there lists only its missed targets.
 */
export function writeTargets(page: string, figures: string, { reports, errors, isUpdate }: Results): string {
  const targets = Object.entries(reports).flatMap(([name, report]) =>
    report.targets.filter(({ met }) => met === false || !figures.includes(markOf(name))),
  );
  const failures = Object.entries(errors).map(([name, error]) => `\`${name}\` did not run: ${error}`);
  const kept = isUpdate ? targetsOfOthers(page, Object.keys(reports)) : { rows: [], failures: [] };
  const table = targetTable(targets);
  const text = forMarkdown({ ...table, rows: [...kept.rows, ...table.rows] });
  return replaceSection(page, ['targets', [text, ...kept.failures, ...failures].join('\n\n')]);
}

/** What the page of targets says about all benchmarks except these. */
function targetsOfOthers(
  page: string,
  names: readonly string[],
): { readonly rows: readonly string[][]; readonly failures: readonly string[] } {
  const { from, to } = sectionOf(page, 'targets');
  const lines = page.slice(from, to).split('\n');
  const linesLike = (pattern: RegExp): readonly string[] =>
    lines.filter((line) => {
      const name = pattern.exec(line)?.[1];
      return name !== undefined && !names.includes(name);
    });
  return {
    rows: linesLike(/^\| (\w+): /).map((line) =>
      line
        .slice(2, -2)
        .split(' | ')
        .map((cell) => cell.trim()),
    ),
    failures: linesLike(/^`(\w+)` did not run/),
  };
}

function markOf(name: string): string {
  return `<!-- figures: ${name} -->`;
}

function replaceSection(page: string, [name, text]: [string, string]): string {
  const { from, to } = sectionOf(page, name);
  return `${page.slice(0, from)}\n\n${text}\n\n${page.slice(to)}`;
}

function sectionOf(page: string, name: string): { readonly from: number; readonly to: number } {
  const begin = markOf(name);
  const at = page.indexOf(begin);
  if (at < 0) throw new Error(`The page has no mark "${begin}".`);
  const from = at + begin.length;
  return { from, to: page.indexOf('<!-- end of figures -->', from) };
}
