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

  it.each([redisLock, quorumLock, typeormLock, typeormTransactions, clsTransactions])(
    'lists every option of %p',
    (factory: (options: never) => unknown) => {
      // The page explains `resources` once, above the tables.
      const own = (names: readonly string[]) => names.filter((name) => name !== 'resources').sort();
      expect(own(namesIn(`\`${factory.name}()\``))).toEqual(own(optionsOf(factory)));
    },
  );

  it('is right that memoryLock() has only the option resources', () => {
    expect(optionsOf(library.memoryLock)).toEqual(['resources']);
  });

  /** The names in the first column of a section's table. */
  function namesIn(heading: string): readonly string[] {
    const [table = []] = sections.find((section) => section.heading === heading)?.tables ?? [];
    return table.slice(1).flatMap((row) => row[0]?.names ?? []);
  }
});

/** The options that a factory lists in its error about an unknown option. */
function optionsOf(factory: (options: never) => unknown): readonly string[] {
  const message = messageOf(() => factory({ unknown: true } as never));
  const [, names = ''] = /The options are ([^;.]+)/.exec(message) ?? [];
  return names.split(', ');
}

function messageOf(refuse: () => unknown): string {
  try {
    refuse();
  } catch (error) {
    return (error as Error).message;
  }
  return '';
}
