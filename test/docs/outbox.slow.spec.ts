import { Logger, type INestApplicationContext, type Type } from '@nestjs/common';
import { SchedulerRegistry } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { currentLease, LockError, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { tablesOf } from './additions';
import { BadDay, FAULTS } from './bad-day';
import { loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const PAGES = ['docs/guides/after-the-commit.md', 'docs/guides/outbox.md'];
const load = loaderOf([...PAGES, README]);
const Labels = load('./labels')['Labels'] as Type<{
  carrier: { send(id: string, order: number): Promise<void> };
  sendAll(): Promise<void>;
}>;

const ID = '00000000-0000-4000-8000-000000000001';

describe("the outbox's sender", () => {
  let postgres: SharedServer;
  let badDay: BadDay;
  let app: INestApplicationContext;
  let send: jest.SpyInstance<Promise<void>, [string, number]>;

  const query = (sql: string) => app.get(DataSource).query<unknown[]>(sql);
  const waiting = () => query('SELECT order_id FROM label_outbox');
  const sendAll = async () => {
    await app.get(LockService).run(['job:labels', `label:${ID}`], () => {}, { waitTime: '1m' });
    await app.get(Labels).sendAll();
  };

  beforeAll(async () => {
    postgres = await sharedPostgres();
    badDay = await BadDay.open(postgres.url);
    const locks = {
      strategy: sqlLock({ url: postgres.url }),
      transactions: typeormTransactions(),
      defaults: { waitTime: 0 },
    };
    app = await Test.createTestingModule(addedToReadme(PAGES, load, badDay.url, locks)).compile();
    for (const sql of tablesOf(PAGES)) await query(sql);
    await app.init();
  });
  beforeEach(async () => {
    send = jest.spyOn(app.get(Labels).carrier, 'send').mockResolvedValue();
    jest.spyOn(Logger, 'error').mockReturnValue();
    await query(`DELETE FROM label_outbox; INSERT INTO label_outbox VALUES ('${ID}', 1)`);
  });
  afterEach(() => jest.restoreAllMocks());
  afterAll(async () => {
    await app.close();
    await badDay.close();
    await postgres.stop();
  });

  it('sends a row on its schedule', async () => {
    await eventually('the row is gone', async () => (await waiting()).length === 0);
    app.get(SchedulerRegistry).deleteInterval('labels'); // The other tests start their runs themselves.
    expect(send.mock.calls).toEqual([[ID, 1]]);
  });

  it('keeps a row that fails for the next run, and sends the others', async () => {
    await query('INSERT INTO label_outbox (order_id) VALUES (2)');
    send.mockImplementation((_id, order) => {
      if (order === 1) throw new Error('down');
      return Promise.resolve();
    });
    await sendAll();
    expect(await waiting()).toEqual([{ order_id: 1 }]);
    send.mockResolvedValue();
    await sendAll();
    expect(await waiting()).toEqual([]);
  });

  it.each(FAULTS)('sends a row at least once, always with its id, after %s', async (fault) => {
    const victim = { locks: app.get(LockService), key: `label:${ID}`, write: /^DELETE FROM label_outbox/ };
    expect(await badDay.provoke(fault, victim, () => app.get(Labels).sendAll())).toBeInstanceOf(LockError);
    await sendAll();
    const sendings = fault === 'a lost answer to the COMMIT' ? 1 : 2;
    expect([await waiting(), send.mock.calls]).toEqual([[], Array(sendings).fill([ID, 1])]);
  });

  it("stops when it has lost the job's lock", async () => {
    await query('INSERT INTO label_outbox (order_id) VALUES (2)');
    send.mockImplementationOnce(async () => {
      const signal = currentLease()?.signal;
      await outsideLocks(() => app.get(LockService).forceRelease('job:labels'));
      await eventually('the run knows of its loss', () => signal?.aborted === true);
      throw new Error('down');
    });
    await expect(sendAll()).rejects.toMatchObject({ code: 'LOCK_LOST' });
    expect(send).toHaveBeenCalledTimes(1);
    await sendAll();
    expect(await waiting()).toEqual([]);
  });
});
