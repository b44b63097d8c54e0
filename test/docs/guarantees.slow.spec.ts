import { basename } from 'node:path';
import type { FaultKind } from '../fault/fault-schedule';
import { FAULT_SUBJECTS } from '../fault/subjects';
import { isTest, missingTestsOf } from './named-tests';
import { sectionsOf, type Table } from './readme-parts';

/** What a round must inject to show a row. */
const INJECTED: Readonly<Record<string, readonly FaultKind[]>> = {
  'A holder or waiter is killed': ['kill'],
  'A process is paused': ['stop'],
  'A process shuts down': ['leave'],
  'Connections break': ['cut', 'client-kill'],
  'The network is slow or silent': ['delay', 'silence'],
  'The store is paused': ['pause'],
  'The store restarts with its data': ['restart-keep'],
  'The store loses its data': ['restart-empty'],
  'Fail-over to a replica': ['failover'],
  'A Cluster slot moves': ['move-slot'],
  'Scripts are flushed': ['script-flush'],
};

const SECTIONS = sectionsOf('test/fault/EVIDENCE.md');
const [PROMISES = [], FAULTS = []] = SECTIONS.flatMap(({ tables }) => tables);

describe('the evidence for the guarantees', () => {
  it('names existing tests', () => {
    expect(missingTestsOf(SECTIONS, 'test/fault')).toEqual([]);
  });

  it('links every cell that claims something to a test', () => {
    const claims = [PROMISES, FAULTS].flatMap(claimsOf);
    expect(claims.length).toBeGreaterThan(80);
    expect(claims.filter(({ links }) => !links.some(isTest))).toEqual([]);
  });

  it('names a round only for the faults that it injects', () => {
    const wrong = claimsOf(FAULTS).filter(({ row, column, text, links }) =>
      links
        .filter(({ target }) => target.endsWith('.fault.guard.spec.ts'))
        .some(({ target }) => !shows(target, column, INJECTED[row], text === 'yes')),
    );
    expect(wrong).toEqual([]);
  });

  it('explains every fault that a strategy survives partly', () => {
    const unexplained = claimsOf(FAULTS)
      .filter(({ text }) => text === 'partly')
      .filter(
        ({ row, column }) =>
          !SECTIONS.find(({ heading }) => heading === `\`${column}\``)?.texts.includes(row),
      );
    expect(unexplained).toEqual([]);
  });
});

function claimsOf([headings = [], ...rows]: Table) {
  return rows
    .flatMap(([first, ...cells]) =>
      cells.map((cell, at) => ({ ...cell, row: first?.text ?? '', column: headings[at + 1]?.text ?? '' })),
    )
    .filter(({ text }) => text !== 'no' && text !== '–');
}

/** Whether the rounds of the file put the strategy through these faults. If it keeps its promises, none may excuse two holders. */
function shows(
  file: string,
  strategy: string,
  kinds: readonly FaultKind[] | undefined,
  isKept: boolean,
): boolean {
  const subject = FAULT_SUBJECTS[basename(file, '.fault.guard.spec.ts').replace(/^(redis|typeorm)-/, '')];
  if (kinds === undefined || subject === undefined || !subject.name.startsWith(strategy)) return false;
  const excuses = isKept ? subject.promises.excuses.exclusion : [];
  return kinds.every((kind) => subject.faults.includes(kind) && !excuses.includes(kind));
}
