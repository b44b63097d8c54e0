/** Breaks what keeps a lock until the commit of a client without a data layer, and a write inside its call's transaction. */
import { layerThat } from './layer-mutants';
import type { Mutant, NamedTest } from './mutants';

function test(spec: string, within: string, title: string): NamedTest {
  return { file: `test/orms/${spec}.spec.ts`, within: `PostgreSQL ${within}`, title, because: /expect\(/ };
}

export const CLIENT_MUTANTS: readonly Mutant[] = [
  layerThat(
    "without one, misses the callback of a client's transaction",
    ['../transactions/layers/watched-orm', '[...open, { orm: this, handle }]', 'open'],
    test('watched-clients', 'of Prisma', 'is found in a field'),
  ),
  layerThat(
    'without one, takes a lock after an old snapshot',
    ['../transactions/layers/watched-orm', 'hasSnapshot === true &&', 'false &&'],
    test('watched-clients', 'of Kysely', 'refuses a lock after a read under REPEATABLE READ'),
  ),
  layerThat(
    'without one, writes in a manual transaction from before the lock',
    ['../transactions/unseen-transactions', 'call === undefined || !mayWriteRows(sql)', 'true'],
    test('watched-clients', 'of Knex', 'refuses the write of a method that has a manual one'),
  ),
  layerThat(
    'commits a call whose stray write was swallowed',
    ['stray-writes/stray-writes', 'transaction.fail(refusal);', ''],
    test('stray-writes', 'with nestjs-cls and Knex', 'fails the call if it comes from a listener'),
  ),
];
