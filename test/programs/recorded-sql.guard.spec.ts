/**
 * Compares the SQL of the scenarios with the files in `recordings`. After an intended change, rewrite them and read the difference:
 *
 *     RECORD_SQL=true npx jest test/programs/recorded-sql
 *
 * A statement begins with its connection: 1 is the first that the scenario used. `=>` tells how code ended, and what is stored.
 * `<…>` stands for a value that differs between runs.
 */
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import type { DataSource } from 'typeorm';
import { NoticeTimer } from '../../libs/lock/src/sql/notice-timer';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { dealtTo } from '../support/servers/twins';
import { anyMariadb, DATABASES } from '../support/typeorm/lock-bench';
import { openDataSource, prepareDatabase } from '../support/typeorm/lock-data-source';
import { CREATE_ENTRIES, SETUPS } from './applications';
import { Counter } from './entities';
import { record } from './recording';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
// On a busy machine, a setup runs for long enough to post the notice of a lost lock, in the middle of a later scenario.
beforeAll(() => void jest.spyOn(NoticeTimer.prototype, 'start').mockReturnValue());
afterAll(() => redis.stop());

function differsInConnectionsOnly(...both: [string[], string[]]): boolean {
  const [one, other] = both.map((texts) => texts.join('\n'));
  return one !== other && one.replace(/^\d+: /gm, '') === other.replace(/^\d+: /gm, '');
}

describe.each(DATABASES)('the SQL on $database', ({ database, start }) => {
  let server: SharedServer;
  let direct: DataSource;

  beforeAll(async () => {
    // MariaDB's check would refuse the scenario that reads late. `checked-snapshots.guard.spec.ts` tests the locks with it.
    const args = ['--loose-innodb-snapshot-isolation=OFF'];
    server = await (database === 'MariaDB' ? anyMariadb({ args }) : start());
    direct = await openDataSource(server.url, { more: { entities: [Counter] } });
    await prepareDatabase(direct);
    for (const sql of CREATE_ENTRIES) await direct.query(sql);
  });

  afterAll(async () => {
    await direct.destroy();
    await server.stop();
  });

  const setups = SETUPS.filter(({ strategy }) => strategy !== 'memoryLock');

  it.each(dealtTo(database, setups, ({ client }) => client === 'TypeORM'))(
    'is as recorded with $strategy and $client',
    async (setup) => {
      const layer = setup.strategy === 'typeormLock' ? 'typeorm-lock' : setup.client;
      const file = join(__dirname, 'recordings', `${layer}.${database}.txt`.toLowerCase());
      const play = () => record(setup, { database: server.url, redis: redis.url }, direct);
      let sent = await play();
      if (process.env.RECORD_SQL === 'true') writeFileSync(file, sent.join('\n'));
      const recorded = readFileSync(file, 'utf8').split(/\n(?=## )/);
      // On a busy machine, a pool may lend another of its connections.
      for (let tries = 1; tries < 3 && differsInConnectionsOnly(sent, recorded); tries += 1)
        sent = await play();
      // Only the scenarios that differ. With `--expand`, Jest shows them whole, with their titles.
      const without = (texts: string[], others: string[]) =>
        texts.filter((text) => !others.includes(text)).join('\n');
      expect(without(sent, recorded)).toBe(without(recorded, sent));
    },
    600_000,
  );
});
