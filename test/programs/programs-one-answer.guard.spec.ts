/** One program, one answer: each runs with every client, with and without its data layer. `setups.ts` has all that may differ. */
import type { LockDefaults } from 'nestjs-distributed-lock';
import { startPostgres } from '../support/servers/postgres-server';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { dealtTo, isShortMatrix, shareOf } from '../support/servers/twins';
import { DATABASES, describeOnDatabases } from '../support/typeorm/lock-bench';
import { numRuns, seed } from './generated-programs';
import { compare } from './one-answer/compare';
import { RARE_SALES, RARE_TENANTS, SLOW_IMPORT } from './one-answer/rare-programs';
import { SALES } from './one-answer/sales';
import { SalesRun, Shop } from './one-answer/sales-run';
import { setupsOn, type Application, type Setup } from './one-answer/setups';
import { TENANCIES, tenantsOf } from './one-answer/tenants';
import { Invoices } from './one-answer/tenants-run';

let redis: SharedServer;

beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

/** All setups keep their pools open. */
const start = () => startPostgres({ settings: { max_connections: '300' } });

async function withApplications(
  setups: readonly Setup[],
  owner: Shop | Invoices,
  work: (applications: readonly Application[]) => Promise<void>,
  defaults?: LockDefaults,
): Promise<void> {
  const applications: Application[] = [];
  try {
    await owner.createTables();
    for (const setup of setups) applications.push(await owner.start(setup, defaults));
    await work(applications);
  } finally {
    for (const each of [...applications, owner]) await each.close();
  }
}

describeOnDatabases(
  'generated programs with one answer',
  (bench, isPostgres, isMysql, database) => {
    const servers = () => ({ database: bench.server.url, redis: redis.url });
    const setups = dealtTo(database, setupsOn(isPostgres));
    const limit = 300_000 + numRuns * 10_000;

    it(
      'keep their sales through listeners, jobs, lost locks and older transactions',
      () => {
        const shop = new Shop(bench.dataSource, servers(), isPostgres);
        const runs = {
          rare: RARE_SALES,
          numRuns: numRuns * (isPostgres ? 2 : 1),
          seed: seed * 100 + (isPostgres ? 0 : isMysql ? 1 : 2),
        };
        return withApplications(setups, shop, (all) =>
          compare(SALES, all, (each, program) => new SalesRun(shop, each, program).run(), runs),
        );
      },
      limit,
    );

    if (isPostgres)
      it('store the sales of all listeners of an import, however long those take together', () => {
        const shop = new Shop(bench.dataSource, servers(), isPostgres);
        const layers = setups.filter((setup) => !setup.differs('has no transactional calls'));
        const runAll = async (all: readonly Application[]) => {
          const faults = await Promise.all(all.map((each) => new SalesRun(shop, each, SLOW_IMPORT).run()));
          expect(faults.flat()).toEqual([]);
        };
        // A longer ttl would also lengthen the wait of the commit.
        return withApplications(layers, shop, runAll, { ttl: 10_000 });
      });

    if (isPostgres)
      it.each(TENANCIES)(
        'see the rows that they see without the library, with %s',
        (tenancy) => {
          const invoices = new Invoices(bench.dataSource, servers(), tenancy);
          const position = TENANCIES.indexOf(tenancy);
          const runs = {
            rare: RARE_TENANTS[tenancy],
            numRuns: isShortMatrix() ? 2 * numRuns : numRuns,
            seed: seed * 100 + position,
          };
          // The short matrix deals the setups to the tenancies. Only TypeORM has rules of its own.
          const share = shareOf(setups, position, TENANCIES.length);
          const isDealt = (setup: Setup) =>
            share.includes(setup) || (setup.client === 'TypeORM' && setup.way !== 'with its layer');
          return withApplications(setups.filter(isDealt), invoices, (all) =>
            compare(tenantsOf(tenancy), all, (each, program) => invoices.run(each, program), runs),
          );
        },
        limit,
      );
  },
  DATABASES.map((each) => (each.database === 'PostgreSQL' ? { ...each, start } : each)),
);
