import * as library from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { LOCK_DEFAULTS } from '../../libs/lock/src/contracts/options/lock-options';
import { sectionsOf } from './readme-parts';

describe('the reference', () => {
  const sections = ['docs/reference/options.md', 'docs/reference/errors.md'].flatMap(sectionsOf);

  it('lists every error', () => {
    const errors = Object.keys(library).filter((name) => name.endsWith('Error') && name !== 'LockError');
    expect(namesIn('Errors')).toEqual(expect.arrayContaining(errors));
    expect(errors.length).toBeGreaterThan(5);
  });

  it('lists every option', () => {
    const options = [
      ...Object.keys(LOCK_DEFAULTS),
      'holdAtMost',
      'strategy',
      'limit',
      'shared',
      'normalize',
      'noRollbackFor',
      'batch',
    ];
    expect([...namesIn('Options')].sort()).toEqual(options.sort());
  });

  it('lists every option of strategies and transactions', () => {
    const parts = [
      library.memoryLock,
      redisLock,
      quorumLock,
      typeormLock,
      typeormTransactions,
      clsTransactions,
    ];
    const refusals = parts.map((part: (options: never) => unknown) =>
      messageOf(() => part({ unknown: true } as never)),
    );
    const options = refusals.flatMap((refusal) => /The options are ([^;.]+)/.exec(refusal)?.[1]?.split(', '));
    expect(new Set(namesIn('Options of strategies and transactions', 1))).toEqual(new Set(options));
  });

  /** The names in one column of a section's table. */
  function namesIn(heading: string, column = 0): readonly string[] {
    const [table = []] = sections.find((section) => section.heading === heading)?.tables ?? [];
    return table.flatMap((row) => row[column]?.names ?? []);
  }
});

function messageOf(refuse: () => unknown): string {
  try {
    refuse();
  } catch (error) {
    return (error as Error).message;
  }
  return '';
}
