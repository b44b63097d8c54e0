import * as fc from 'fast-check';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { dealtTo, isShortMatrix } from '../support/servers/twins';
import { DATABASES, describeOnDatabases } from '../support/typeorm/lock-bench';
import { CREATE_ENTRIES, allSetupsOn, type Setup, startApplication } from './applications';
import { programsOf, RARE_DUPLICATE_PROGRAMS, RARE_PROGRAMS, RARE_TYPEORM_PROGRAMS } from './program';
import { ProgramRun } from './program-run';
import { createSpellings, SPELLINGS, statementsOf, TAKEN_ENTRY } from './spellings';

/** `npm run test:programs` sets them. */
export const numRuns = runsOr(10);
export const seed = Number(process.env.PROGRAMS_SEED ?? 1);
export const endOnFailure = process.env.PROGRAMS_SHRINK !== 'true';

function runsOr(inShortMatrix: number): number {
  return Number(process.env.PROGRAMS_PER_SETUP ?? (isShortMatrix() ? inShortMatrix : 20));
}

/**
 * Runs generated programs with locks on each database and data layer.
 *
 * @param isBlind - whether the library's guesses were made useless, so that it may refuse any program
 */
export function describePrograms(
  title: string,
  isBlind: boolean,
  { databases = DATABASES, hasSetup = (_setup: Setup): boolean => true } = {},
): void {
  // Each setup has a seed of its own, so few programs per setup are still many in all.
  const runs = runsOr(4);
  let redis: SharedServer;
  beforeAll(async () => (redis = await sharedRedis()));
  afterAll(() => redis.stop());

  const tests: Parameters<typeof describeOnDatabases>[1] = (bench, isPostgres, _isMysql, database) => {
    const setups = allSetupsOn(isPostgres).filter(hasSetup);

    beforeAll(async () => {
      for (const sql of [...CREATE_ENTRIES, ...createSpellings(isPostgres)])
        await bench.dataSource.query(sql);
      for (const spelling of ['plain', 'odd names'] as const)
        await bench.dataSource.query(statementsOf(spelling, isPostgres).addEntry(...TAKEN_ENTRY));
    });

    const samples = (isBlind ? [false] : [false, true]).flatMap((hasDuplicates) =>
      dealtTo(database, setups).map((setup) => ({
        setup,
        hasDuplicates,
        when: hasDuplicates ? ' after refused queries' : '',
      })),
    );

    it.each(samples)(
      'lose nothing$when with $setup.strategy and $setup.client',
      async ({ setup, hasDuplicates }) => {
        const start = () => startApplication(setup, { database: bench.server.url, redis: redis.url });
        const one = await start();
        const other = setup.strategy === 'memoryLock' ? one : await start();
        const hasTypeorm = setup.client === 'TypeORM';
        const rare = hasDuplicates
          ? RARE_DUPLICATE_PROGRAMS
          : [...RARE_PROGRAMS, ...(hasTypeorm ? RARE_TYPEORM_PROGRAMS : [])];
        const spellings = fc.constantFrom('plain' as const, ...SPELLINGS);
        const keepsPromise = fc.property(
          programsOf(hasTypeorm, hasDuplicates),
          spellings,
          async (program, spelling) => {
            const mayRefuse = isBlind || spelling !== 'plain';
            const faults = await new ProgramRun(
              [one, other],
              statementsOf(spelling, isPostgres),
              mayRefuse,
            ).run(program);
            if (faults.length > 0)
              throw new Error(`${[...new Set(faults)].join('\n')}\n${spelling}: ${JSON.stringify(program)}`);
          },
        );
        try {
          await fc.assert(keepsPromise, {
            // On MySQL and MariaDB, a duplicate leaves its transaction usable, so fewer programs suffice.
            numRuns: (hasDuplicates && !isPostgres ? Math.ceil(runs / 4) : runs) + rare.length,
            examples: rare.map((program) => [program, isBlind ? 'functions' : 'plain']),
            seed: seed * 100 + setups.indexOf(setup) * 2 + Number(isPostgres) + 50 * Number(isBlind),
            timeout: 90_000,
            includeErrorInReport: true,
            endOnFailure,
          });
        } finally {
          for (const application of new Set([one, other])) await application.close();
        }
      },
      120_000 + runs * 2_000,
    );
  };
  describeOnDatabases(title, tests, databases);
}
