import type { Mutant } from './mutants';

/** Breaks the data layers of Prisma and Drizzle. */
function layerThat(
  name: string,
  [file, find, replace]: readonly [string, string, string],
  [spec, within]: readonly [string, string],
  title: string,
): Mutant {
  return {
    name: `injected client: ${name}`,
    edits: [{ file: `libs/lock/src/data-layers/${file}.ts`, find, replace }],
    caughtBy: {
      file: `test/orms/${spec}.spec.ts`,
      within,
      title,
      because: /equality|resolved instead of rejected/,
    },
  };
}

const PRISMA = ['injected-clients', 'PostgreSQL with injected Prisma'] as const;
const DRIZZLE = ['injected-clients', 'PostgreSQL with injected Drizzle'] as const;
const SETTINGS = ['local-settings', 'injected Drizzle'] as const;

export const INJECTED_MUTANTS: readonly Mutant[] = [
  layerThat(
    'sends a batch outside the call',
    ['prisma/prisma-layer', 'if (outer === undefined) return natively();', 'return natively();'],
    PRISMA,
    'undoes each kind of write',
  ),
  layerThat(
    'misses a statement from before the start',
    ['drizzle/patches', '  patchEarlyStatements(session, layer);', ''],
    DRIZZLE,
    'undoes each kind of write',
  ),
  layerThat(
    'sends queries past the gate',
    ['prisma/prisma-layer', 'if (gate === undefined) return execute', 'return execute'],
    PRISMA,
    'refuses each kind of write',
  ),
  layerThat(
    'releases a lock before the commit around it',
    ['drizzle/drizzle-layer', 'this.runOwn(begin, work, config?.isolationLevel)', 'begin(work)'],
    DRIZZLE,
    'keeps a lock until the commit',
  ),
  layerThat(
    'joins a transaction that has no lock',
    ['injected/injected-layer', '!== true) return undefined;', '!== true) return transaction?.link.tx;'],
    PRISMA,
    'stays outside its own transaction',
  ),
  layerThat(
    'lets a lazy query join again',
    ['injected/injected-layer', 'return isLazy ?', 'return false ?'],
    DRIZZLE,
    'lets a lazy query leave',
  ),
  layerThat(
    'disconnects under a holder',
    ['prisma/prisma-layer', 'this.running.add(running);', ''],
    PRISMA,
    'lets a holder and its waiter commit',
  ),
  layerThat(
    'keeps a local setting after its savepoint',
    ['injected/settings-gate', 'if (oldValues.size > 0)', 'if (false)'],
    SETTINGS,
    'ends with its transaction',
  ),
  layerThat(
    'shows a local setting to a guest',
    ['injected/settings-gate', 'if (values.size === 0)', 'if (true)'],
    SETTINGS,
    'is hidden from a query',
  ),
  layerThat(
    'starts beside nestjs-cls',
    ['injected/injected-transactions', 'if (!hasHost) return;', 'return;'],
    ['injected-start', 'Prisma'],
    'stops beside nestjs-cls',
  ),
];
