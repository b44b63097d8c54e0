import fc from 'fast-check';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { CREATE_ENTRIES, SETUPS, startApplication } from './applications';
import { programsOf, RARE_PROGRAMS, RARE_TYPEORM_PROGRAMS } from './program';
import { ProgramRun } from './program-run';

/** `npm run test:programs` sets them. */
const numRuns = Number(process.env.PROGRAMS_PER_SETUP ?? 20);
const seed = Number(process.env.PROGRAMS_SEED ?? 1);

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describeOnDatabases('generated programs', (bench, isPostgres) => {
  beforeAll(async () => {
    for (const sql of CREATE_ENTRIES) await bench.dataSource.query(sql);
  });

  it.each(SETUPS)(
    'lose nothing with $strategy and $client',
    async (setup) => {
      const start = () => startApplication(setup, { database: bench.server.url, redis: redis.url });
      const one = await start();
      const other = setup.strategy === 'memoryLock' ? one : await start();
      const hasTypeorm = setup.client === 'TypeORM';
      const rare = [...RARE_PROGRAMS, ...(hasTypeorm ? RARE_TYPEORM_PROGRAMS : [])];
      const keepsPromise = fc.asyncProperty(programsOf(hasTypeorm), async (program) => {
        const faults = await new ProgramRun([one, other]).run(program);
        if (faults.length > 0)
          throw new Error(`${[...new Set(faults)].join('\n')}\n${JSON.stringify(program)}`);
      });
      const own = seed * 100 + SETUPS.indexOf(setup) * 2 + Number(isPostgres);
      try {
        await fc.assert(keepsPromise, {
          numRuns: numRuns + rare.length,
          examples: rare.map((program) => [program]),
          seed: own,
          timeout: 90_000,
          includeErrorInReport: true,
          endOnFailure: process.env.PROGRAMS_SHRINK !== 'true',
        });
      } finally {
        for (const application of new Set([one, other])) await application.close();
      }
    },
    120_000 + numRuns * 2_000,
  );
});
