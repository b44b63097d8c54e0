/** The suite with `redisLock()` on PostgreSQL has several files, so that its clients run in parallel. */
import { isInjected } from '../../../support/orms/injected-clients';
import { anyPostgres } from '../../../support/typeorm/lock-bench';
import { transactionCases } from '../transaction.cases';

const FILES = {
  typeorm: /^TypeORM/,
  prisma: /^Prisma/,
  drizzle: /^Drizzle/,
  'query-builders': /^(Knex|Kysely)/,
};

/** The name of the file that has a client. */
function fileOf(client: string): string {
  return Object.entries(FILES).find(([, clients]) => clients.test(client))?.[0] ?? 'other-clients';
}

export function clientCases(file: keyof typeof FILES | 'other-clients'): void {
  describe('a transaction on PostgreSQL', () =>
    transactionCases(
      'PostgreSQL',
      anyPostgres,
      ({ strategy, client }) => strategy === 'redisLock' && !isInjected(client) && fileOf(client) === file,
    ));
}
