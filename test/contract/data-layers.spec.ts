/**
 * The one suite of `transaction: true`: what the manual promises of a transaction. Each case runs on `typeormLock()`,
 * `typeormTransactions()` and every data layer, on each database. A test of one ORM's own methods belongs in that ORM's file.
 *
 * The first cases are those of `describeDataLayer`. The others, in `transactions/`, need more than a user's layer must offer.
 */
import { Logger } from '@nestjs/common';
import {
  EVERY_LAYER,
  ROUTED_LAYERS,
  WATCHING_LAYERS,
} from '../../libs/lock/src/testing/layer-contract/layer.cases';
import { ORM_SETUPS, setupsOn } from '../programs/applications';
import { notRun } from '../support/not-run';
import { createStock } from '../support/orms/orm-application';
import { startMariadb } from '../support/servers/mariadb-server';
import { startMysql } from '../support/servers/mysql-server';
import { isInstalled } from '../support/servers/server-package';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { anyMariadb, anyMysql, anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { ApplicationBench } from './transactions/application-bench';
import { brokenConnectionCases, endingCases } from './transactions/ending.cases';
import { functionCases, insideCases } from './transactions/inside.cases';

/** The harder setting: a lock wait that times out ends the whole transaction. */
const args = ['--innodb-rollback-on-timeout'];

const DATABASES = [
  { name: 'PostgreSQL', start: anyPostgres },
  { name: 'MariaDB', start: () => (isInstalled('mariadb') ? startMariadb({ args }) : anyMariadb()) },
  { name: 'MySQL', start: () => (isInstalled('mysql') ? startMysql({ args }) : anyMysql()) },
];

let redis: SharedServer;
beforeAll(async () => {
  Logger.overrideLogger(false);
  redis = await sharedRedis();
});
afterAll(() => redis.stop());

describe.each(DATABASES)('a transaction on $name', ({ name, start }) => {
  const database = new LockBench();
  const setups = [...setupsOn(name === 'PostgreSQL'), ...ORM_SETUPS];

  beforeAll(() => database.open(start).then(() => createStock(database)));
  afterAll(() => database.close());

  describe.each(setups.filter(({ strategy }) => strategy !== 'memoryLock'))(
    'with $strategy and $client',
    (setup) => {
      const bench = new ApplicationBench(setup, database, () => redis.url);

      beforeEach(() => bench.prepare());
      afterEach(() => jest.restoreAllMocks());
      afterAll(() => bench.close());

      it.each(Object.entries({ ...EVERY_LAYER, ...ROUTED_LAYERS, ...WATCHING_LAYERS }))(
        '%s',
        async (_title, run) => {
          const reason = await run(bench);
          if (reason !== undefined) notRun(reason);
        },
      );
      insideCases(bench);
      functionCases(bench);
      endingCases(bench, name);
      brokenConnectionCases(bench, name);
    },
  );
});
