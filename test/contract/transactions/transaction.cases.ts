/**
 * The one suite of `transaction: true`: what the manual promises of a transaction. Each case runs on `typeormLock()`,
 * `typeormTransactions()` and every data layer, on each database. A test of one ORM's own methods belongs in that ORM's file.
 *
 * Each database has files of its own, so that they run in parallel. The first cases are those of `describeDataLayer`. The
 * others, in this folder, need more than a user's layer must offer.
 */
import { Logger } from '@nestjs/common';
import {
  EVERY_LAYER_CASES,
  ROUTED_LAYER_CASES,
  WATCHING_LAYER_CASES,
} from '../../../libs/lock/src/testing/layer-contract/layer.cases';
import { allSetupsOn, type Setup } from '../../programs/applications';
import { notRun } from '../../support/not-run';
import { createStock } from '../../support/orms/orm-application';
import { sharedRedis, type SharedServer } from '../../support/servers/shared-server';
import { dealtTo } from '../../support/servers/twins';
import { LockBench } from '../../support/typeorm/lock-bench';
import { ApplicationBench } from './application-bench';
import { brokenConnectionCases, endingCases } from './ending.cases';
import { functionCases, insideCases } from './inside.cases';
import { refusalCases } from './refusal.cases';

/** The harder setting of MySQL and MariaDB: a lock wait that times out ends the whole transaction. */
export const ROLLBACK_ON_TIMEOUT = { args: ['--innodb-rollback-on-timeout'] };

export function transactionCases(
  name: string,
  start: Parameters<LockBench['open']>[0],
  hasSetup: (setup: Setup) => boolean = () => true,
): void {
  const database = new LockBench();
  const all = allSetupsOn(name === 'PostgreSQL').filter(({ strategy }) => strategy !== 'memoryLock');
  const setups = dealtTo(name, all.filter(hasSetup), ({ client }) => client === 'TypeORM');
  let redis: SharedServer;

  beforeAll(async () => {
    Logger.overrideLogger(false);
    redis = await sharedRedis();
    await database.open(start);
    await createStock(database);
  });
  afterAll(() => Promise.all([database.close(), redis.stop()]));

  describe.each(setups)('with $strategy and $client', (setup) => {
    const bench = new ApplicationBench(setup, database, () => redis.url);

    beforeEach(() => bench.prepare());
    afterEach(() => jest.restoreAllMocks());
    afterAll(() => bench.close());

    it.each(Object.entries({ ...EVERY_LAYER_CASES, ...ROUTED_LAYER_CASES, ...WATCHING_LAYER_CASES }))(
      '%s',
      async (_title, run) => {
        const reason = await run(bench);
        if (reason !== undefined) notRun(reason);
      },
    );
    insideCases(bench);
    functionCases(bench);
    endingCases(bench, name);
    refusalCases(bench, name);
    brokenConnectionCases(bench, name);
  });
}
