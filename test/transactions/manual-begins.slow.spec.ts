/** A transaction without a callback can't be told from parallel work, so it waits for an open one. The log says so. */
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { Sequelize } from 'sequelize';
import { DataSource } from 'typeorm';
import { byHand } from '../programs/applications';
import { startWithOrm } from '../support/orms/orm-application';
import { openSequelize } from '../support/orms/orms';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

type Begin = (work: () => Promise<unknown>) => Promise<unknown>;

let bench: LockBench;
const cleanUps: (() => Promise<unknown>)[] = [];

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());
afterEach(async () => {
  jest.restoreAllMocks();
  for (const each of cleanUps.splice(0)) await each();
});

/** Runs the program in two calls of TypeORM and two of Sequelize, all at once. */
async function warningsOf(
  program: (manual: Begin, withCallback: Begin) => Promise<unknown>,
  waitTime: number,
) {
  const [source, sequelize] = [await bench.openDataSource(), openSequelize(bench.server.url)];
  const apps = [
    await startWithOrm(
      { transactions: typeormTransactions() },
      { providers: [{ provide: DataSource, useValue: source }] },
    ),
    await startWithOrm(
      { transactions: sequelizeTransactions() },
      { providers: [{ provide: Sequelize, useValue: sequelize }] },
    ),
  ];
  cleanUps.push(
    ...apps.map(
      ({ module }) =>
        () =>
          module.close(),
    ),
    () => sequelize.close(),
  );
  const forms: [Begin, Begin][] = [
    [(work) => byHand(source, work), (work) => source.transaction(work)],
    [
      (work) => sequelize.transaction().then((tx) => work().then(() => tx.commit())),
      (work) => sequelize.transaction(work),
    ],
  ];
  await source.query('DELETE FROM distributed_lock');
  const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  const calls = apps.flatMap(({ locks }, orm) =>
    ['a', 'b'].map((key) =>
      locks.run(`${key}:${orm}`, () => program(...forms[orm]), { transaction: true, waitTime }),
    ),
  );
  await Promise.all(calls);
  return warn.mock.calls.map(([line]) => String(line)).sort();
}

const work = () => sleep(50);

it('warns once of a second transaction inside an open one, and blames no query', async () => {
  expect(await warningsOf((manual) => manual(() => manual(work)), 10_000)).toEqual([
    expect.stringMatching(/second transaction .* 10 s.* Give that transaction a callback/),
    expect.stringMatching(/second transaction .* 10 s.* Use dataSource\.transaction/),
  ]);
});

it("doesn't warn of a callback, or of transactions that take turns", async () => {
  const program = async (manual: Begin, withCallback: Begin) => {
    await manual(() => withCallback(work));
    await withCallback(() => manual(work));
    await Promise.all([manual(work), manual(work)]);
  };
  expect(await warningsOf(program, 60_000)).toEqual([]);
});
