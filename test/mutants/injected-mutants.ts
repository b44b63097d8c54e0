/** Breaks the data layers of Prisma and Drizzle. */
import { layerThat } from './layer-mutants';
import type { Mutant, NamedTest } from './mutants';

function test([spec, within]: readonly [string, string], title: string): NamedTest {
  return {
    file: `test/orms/${spec}.guard.spec.ts`,
    within,
    title,
    because: /equality|resolved instead of rejected/,
  };
}

const PRISMA = ['injected-clients', 'PostgreSQL with injected Prisma'] as const;
const DRIZZLE = ['injected-clients', 'PostgreSQL with injected Drizzle'] as const;
const SETTINGS = ['local-settings', 'injected Drizzle'] as const;

export const INJECTED_MUTANTS: readonly Mutant[] = [
  layerThat(
    'with an injected client, sends a batch outside the call',
    ['data-layers/prisma/prisma-layer', 'if (outer === undefined) return natively();', 'return natively();'],
    test(PRISMA, 'undoes each kind of write'),
  ),
  layerThat(
    'with an injected client, misses a statement from before the start',
    ['data-layers/drizzle/patches', '  patchEarlyStatements(session, layer);', ''],
    { ...test(DRIZZLE, 'undoes each kind of write'), because: /would run outside the transaction/ },
  ),
  layerThat(
    'with an injected client, sends queries past the gate',
    ['data-layers/prisma/prisma-layer', 'if (gate === undefined) return execute', 'return execute'],
    test(PRISMA, 'refuses each kind of write'),
  ),
  layerThat(
    'with an injected client, releases a lock before the commit around it',
    ['data-layers/drizzle/drizzle-layer', 'this.runOwn(begin, work, config?.isolationLevel)', 'begin(work)'],
    test(DRIZZLE, 'keeps a lock until the commit'),
  ),
  layerThat(
    'with an injected client, joins a transaction that has no lock',
    [
      'data-layers/shared/injected-client-layer',
      '!== true) return undefined;',
      '!== true) return transaction?.link.tx;',
    ],
    test(PRISMA, 'stays outside its own transaction'),
  ),
  layerThat(
    'with an injected client, lets a lazy query join again',
    ['data-layers/shared/injected-client-layer', 'return isLazy ?', 'return false ?'],
    test(DRIZZLE, 'lets a lazy query leave'),
    ['data-layers/shared/lazy-queries-outside-locks', 'if (from !== undefined &&', 'if (false &&'],
  ),
  layerThat(
    'with an injected client, disconnects under a holder',
    ['data-layers/prisma/prisma-layer', 'this.running.add(running);', ''],
    test(PRISMA, 'lets a holder and its waiter commit'),
  ),
  layerThat(
    'with an injected client, keeps a local setting after its savepoint',
    ['transactions/tenants/setting-values', 'level.ownsSettings || entry.isHidden', 'entry.isHidden'],
    test(SETTINGS, 'ends with its transaction, as without'),
  ),
  layerThat(
    'with an injected client, shows a local setting to interleaved work',
    [
      'transactions/tenants/transaction-settings',
      'await values.apply(level);\n      if (!(await',
      'if (!(await',
    ],
    test(SETTINGS, 'is hidden from a query'),
  ),
  layerThat(
    'with an injected client, starts beside nestjs-cls',
    ['data-layers/shared/injected-client-discovery', 'if (!hasHost) return;', 'return;'],
    test(['injected-start', 'Prisma'], 'stops beside nestjs-cls'),
  ),
];
