/** Rule 4 of `docs/rules.md`: how a transaction ends, and what its error says of the data. */
import { inspect } from 'node:util';
import { TransactionHost } from '@nestjs-cls/transactional';
import type { Knex } from 'knex';
import { afterCommit, LockLostError, type LockTransactions } from 'nestjs-distributed-lock';
import { Sequelize } from 'sequelize';
import { DataSource } from 'typeorm';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../../support/eventually';
import { notRun } from '../../support/not-run';
import { outcome } from '../../support/typeorm/lock-bench';
import { fails, later, stepsOf, times, type ApplicationBench } from './application-bench';

const ROLLED_BACK = { code: 'LOCK_LOST', isRolledBack: true, says: 'before you retry', stored: [] };
const RULE_4 = { ...ROLLED_BACK, says: 'rule 4' };
const MAY_BE_STORED = { code: 'LOCK_LOST', isRolledBack: false, says: 'Check what is stored' };

const errorOf = (call: Promise<unknown>) =>
  call.then(
    () => undefined,
    (error: unknown) => error,
  ) as Promise<LockLostError | undefined>;

/** How a call has ended: its error, the advice in that, and the notes that are stored. */
async function endOf(bench: ApplicationBench, call: Promise<unknown>) {
  const error = await errorOf(call);
  const isLoss = (error as unknown) instanceof LockLostError;
  const rows = await bench.direct<{ id: number }>(`SELECT id FROM ${bench.table} ORDER BY id`);
  return {
    code: isLoss ? 'LOCK_LOST' : (error?.message ?? 'fine'),
    isRolledBack: error?.isRolledBack,
    says: error?.message.match(/before you retry|rule 4|Check what is stored|retry blindly/g)?.join(),
    stored: rows.map(({ id }) => id),
  };
}

export function endingCases(bench: ApplicationBench, database: string): void {
  const { locked, counter, bump, note, notes } = stepsOf(bench);
  const { client } = bench.setup;
  const isPostgres = database === 'PostgreSQL';
  const duplicate = () => note(1).then(() => outcome(note(1)));

  it('loses no update through the methods of the ORM', async () => {
    await times(40, () => locked(() => bench.app.count()));
    expect(await counter()).toBe(40);
  });

  it('commits what the ORM has written before an error of noRollbackFor, unless the lock is lost', async () => {
    const keeping = (work: () => Promise<unknown>) =>
      endOf(
        bench,
        locked(() => work().then(fails), 'stock', { noRollbackFor: [Error] }),
      );
    expect(await keeping(() => bench.app.count().then(() => note(1)))).toMatchObject({
      code: 'no',
      stored: [1],
    });
    expect(await counter()).toBe(1);
    expect(await keeping(() => note(2).then(() => bench.loseLock()))).toEqual({
      ...ROLLED_BACK,
      stored: [1],
    });
  });

  it('leaves the timeouts of the method’s queries as they were', async () => {
    const setting =
      { PostgreSQL: "current_setting('lock_timeout')" }[database] ?? '@@innodb_lock_wait_timeout';
    const look = () => bench.app.rows(`SELECT concat(${setting}) AS setting`);
    expect(await locked(look)).toEqual(await look());
  });

  it.each([
    ['returns', () => locked(() => note(1).then(() => bench.loseLock()))],
    [
      'writes again',
      () =>
        locked(() =>
          note(1)
            .then(() => bench.loseLock())
            .then(() => note(2)),
        ),
    ],
    [
      'is in the application’s transaction',
      () => bench.inApplicationTransaction(() => locked(() => note(1).then(() => bench.loseLock()))),
    ],
    [
      'fails in the application’s transaction, which goes on',
      () => bench.inApplicationTransaction(() => outcome(locked(() => note(1).then(() => bench.loseLock())))),
    ],
  ])('says that it was rolled back when a lost holder %s', async (_when, call) => {
    expect(await endOf(bench, call())).toEqual(ROLLED_BACK);
  });

  it.each(['COMMIT', 'commit;', 'ROLLBACK'])('stores nothing of a method that sends %s', async (word) => {
    const error = await errorOf(locked(() => bump().then(() => bench.query(word))));
    expect(inspect(error)).toMatch(/was not sent|was ended from inside/);
    await locked(bump);
    expect(await counter()).toBe(1);
  });

  it('stores nothing after a caught ROLLBACK', async () => {
    const call = locked(() => bump().then(() => outcome(bench.query('ROLLBACK'))));
    expect([await outcome(call), await counter()]).toEqual(['LOCK_CONFIGURATION', 0]);
  });

  it('rejects with the error of a query that fails, also beside others', async () => {
    const alone = await errorOf(note(1).then(() => note(1)));
    const error = await errorOf(locked(() => Promise.all([note(1), note(2), note(3)])));
    expect([error?.constructor, error?.code, await notes()]).toEqual([alone?.constructor, alone?.code, [1]]);
  });

  it.each([
    ['returns', () => duplicate(), [1]],
    ['writes again', () => duplicate().then(() => note(2)), [1, 2]],
    ['is nested', () => note(2).then(() => locked(duplicate, 'inner')), [1, 2]],
    ['is nested, and writes again', () => locked(() => duplicate().then(() => note(2)), 'inner'), [1, 2]],
  ])('follows rule 4 when a method catches a duplicate key and %s', async (_then, method, stored) => {
    expect(await endOf(bench, locked(method))).toEqual(isPostgres ? RULE_4 : { code: 'fine', stored });
  });

  if (isPostgres) {
    it('names a caught failure without its statement, which may hold a secret', async () => {
      expect((await errorOf(locked(duplicate)))?.message).toMatch(/^(?!.*INSERT).*duplicate key value/);
    });
  }

  it.each<[string, (method: () => Promise<unknown>) => Promise<unknown>]>([
    ['a call', (method) => locked(method)],
    ['a nested call', (method) => locked(() => locked(method, 'inner'))],
    [
      'a call in the application’s transaction',
      (method) => bench.inApplicationTransaction(() => locked(method)),
    ],
  ])('reads nothing from outside %s after a caught duplicate key', async (_where, around) => {
    let seen: unknown;
    const end = await endOf(
      bench,
      around(() => duplicate().then(async () => (seen = await notes()))),
    );
    expect([seen, end]).toEqual(isPostgres ? [undefined, RULE_4] : [[1], { code: 'fine', stored: [1] }]);
  });

  it('fails a read of the application’s transaction as without its lock', async () => {
    const read = async (lock: () => unknown) => {
      let hasRead = false;
      await outcome(
        bench.app.transaction(async (manager) => {
          await lock();
          await outcome(bench.app.query('SELECT 1 FROM missing', manager));
          await bench.app.query('SELECT 1', manager);
          hasRead = true;
        }),
      );
      return hasRead;
    };
    expect(await read(() => locked(bump))).toBe(await read(() => undefined));
  });

  it('lets un-awaited work read after a failed query has ended its call', async () => {
    let read!: () => Promise<string>;
    await outcome(locked(() => ((read = later(notes)), note(1).then(() => note(1)))));
    expect(await read()).toBe('fine');
  });

  it('undoes only the nested call that has caught a duplicate key', async () => {
    await locked(() => outcome(locked(duplicate, 'inner')).then(() => note(2)));
    expect(await notes()).toEqual(isPostgres ? [2] : [1, 2]);
  });

  if (isPostgres && client !== 'TypeORM' && !client.endsWith('postgres.js')) {
    it('goes on after the rollback to a savepoint in raw SQL', async () => {
      await locked(async () => {
        await bench.query('SAVEPOINT mine');
        await duplicate();
        await bench.query('ROLLBACK TO SAVEPOINT mine');
        await note(2);
      });
      expect(await notes()).toEqual([2]);
    });
  }

  it('drops the afterCommit() of a savepoint in raw SQL that is rolled back', async () => {
    const announced: number[] = [];
    await locked(async () => {
      for (const id of [1, 2, 3]) {
        await bench.query('SAVEPOINT mine');
        await note(id);
        afterCommit(() => void announced.push(id));
        await bench.query(id === 2 ? 'ROLLBACK TO SAVEPOINT mine' : 'RELEASE SAVEPOINT mine');
      }
    });
    await eventually('the last one is announced', () => announced.includes(3));
    expect([await notes(), announced]).toEqual([
      [1, 3],
      [1, 3],
    ]);
  });

  if (isPostgres) {
    it('rejects with the database’s error when that refuses the COMMIT', async () => {
      const ran = jest.fn();
      const call = locked(async () => {
        afterCommit(ran);
        await bench.query('CREATE TABLE late (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)');
        await bench.query('INSERT INTO late VALUES (1), (1)');
      });
      const error = await errorOf(call);
      expect(error).not.toBeInstanceOf(LockLostError);
      expect(inspect(error, { depth: 5 })).toContain('late_id_key');
      await locked(bump);
      expect(ran).not.toHaveBeenCalled();
    });
  } else {
    /** Runs a call whose step meets a deadlock. The other transaction has more to undo, so the server rolls back this one. */
    const deadlocked = async (method: (step: () => Promise<unknown>) => Promise<unknown>) => {
      const other = bench.database.dataSource.createQueryRunner();
      await other.query('START TRANSACTION');
      await other.query(
        `INSERT INTO stock_order (id, buyer) SELECT seq, 'x' FROM ${bench.database.series(200)}`,
      );
      let blocking: Promise<unknown> | undefined;
      const step = () => {
        blocking = other.query(`UPDATE ${bench.stock} SET quantity = 0`);
        return bench.query("INSERT INTO stock_order (id, buyer) VALUES (1, 'a')");
      };
      try {
        return await endOf(
          bench,
          locked(() => bump().then(() => method(step))),
        );
      } finally {
        await blocking;
        await other.query('ROLLBACK').finally(() => other.release());
      }
    };

    it('stores no write after a caught deadlock', async () => {
      expect(await deadlocked((step) => outcome(step()).then(() => note(2)))).toEqual(ROLLED_BACK);
    });

    it('stores no write that waits behind a deadlock when the method throws', async () => {
      const end = await deadlocked((step) => Promise.all([step(), note(2), fails()]));
      expect(end).toEqual({ code: 'no', stored: [] });
    });

    it('stores no write after a procedure that has rolled back and failed', async () => {
      const name = `${bench.table}_undo`;
      await bench.direct(`CREATE PROCEDURE ${name}() BEGIN ROLLBACK; SIGNAL SQLSTATE '45000'; END`);
      const call = locked(() =>
        note(1)
          .then(() => outcome(bench.query(`CALL ${name}()`)))
          .then(() => note(2)),
      );
      expect(await endOf(bench, call)).toEqual({ ...MAY_BE_STORED, stored: [] });
    });

    it('does not say "rolled back" after a procedure that has committed', async () => {
      await bench.direct(`CREATE PROCEDURE ${bench.table}_keep() COMMIT`);
      const call = locked(() => note(1).then(() => bench.query(`CALL ${bench.table}_keep()`)));
      expect(await endOf(bench, call)).toEqual({ ...MAY_BE_STORED, stored: [1] });
    });
  }

  it('refuses a SERIALIZABLE transaction inside a call, and goes on', async () => {
    const work = jest.fn(() => note(2));
    await locked(async () => {
      await expect(bench.app.serializable(work)).rejects.toThrow(
        /can't be SERIALIZABLE.* Usually you can remove the level/,
      );
      await bench.app.transaction(() => note(1));
    });
    await bench.app.serializable(() => locked(() => bench.app.serializable(() => note(3))));
    expect([work.mock.calls.length, await notes()]).toEqual([0, [1, 3]]);
  });

  const commitByHand = BY_HAND[client];
  if (commitByHand !== undefined) {
    it('undoes a commit by hand with its rollback', async () => {
      const audit = (id: number) => commitByHand(bench, `INSERT INTO ${bench.table} VALUES (${id})`);
      await locked(() => audit(1));
      await outcome(locked(() => audit(2).then(fails)));
      expect(await notes()).toEqual([1]);
    });
  }

  it('gives no advice of another ORM', async () => {
    const methods = [() => bench.query('BEGIN'), ...(isPostgres ? [duplicate] : [])];
    const errors = await Promise.all(
      methods.map((method, index) => errorOf(locked<unknown>(method, `${index}`))),
    );
    const foreign = client === 'TypeORM' ? /txHost|Prisma/ : /manager|runner|dataSource|clear\(\)/;
    for (const error of errors) expect(error?.message).not.toMatch(foreign);
  });

  if (bench.isFenced) {
    it('is busy behind the open transaction of an earlier holder, and names that cause', async () => {
      const other = await bench.startOther({
        lock: { waitTime: 20_000 },
        transaction: { waitTime: 200, ttl: 10_000 },
      });
      const [inside, mayEnd] = [gate(), gate()];
      const transactions = bench.app.module.get<LockTransactions>(
        Symbol.for('nestjs-distributed-lock:transactions'),
      );
      const request = { fences: [{ key: bench.key, token: 1 }], signal: new AbortController().signal };
      const earlier = transactions.run(request, () => (inside.open(), mayEnd.passed));
      let error: Error | undefined;
      try {
        await Promise.race([inside.passed, earlier]);
        // A busy machine may not begin the transaction in time.
        await eventually('it is busy', async () => {
          const ended = await errorOf(other.locks.run(bench.key, () => 1, { transaction: true }));
          return (error = ended)?.name === 'LockBusyError';
        });
      } finally {
        mayEnd.open();
        await earlier.finally(() => other.close());
      }
      expect(error?.message).toContain('the open transaction of an earlier holder');
      if (client !== 'TypeORM')
        expect(error?.message).toMatch(new RegExp(`paused.*${IDLE_LIMITS[database]}`));
    });
  }
}

/** Runs a statement in a transaction that is begun and committed by hand, with the clients that have those. */
const BY_HAND: Readonly<
  Record<string, ((bench: ApplicationBench, sql: string) => Promise<unknown>) | undefined>
> = {
  async TypeORM({ app }, sql) {
    const runner = app.module.get(DataSource).createQueryRunner();
    await runner.startTransaction();
    await runner.query(sql);
    await runner.commitTransaction().finally(() => runner.release());
  },
  async Sequelize({ app }, sql) {
    const transaction = await app.module.get(Sequelize).transaction();
    await app.module.get(Sequelize).query(sql, { transaction });
    await transaction.commit();
  },
  async Knex({ app }, sql) {
    const tx = await (app.module.get<TransactionHost>(TransactionHost).tx as Knex).transaction();
    await tx.raw(sql);
    await tx.commit();
  },
};

/** The settings that `docs/guides/transactions.md` recommends. */
const IDLE_LIMITS: Readonly<Record<string, string>> = {
  PostgreSQL: 'idle_in_transaction_session_timeout',
  MariaDB: 'idle_transaction_timeout',
  MySQL: 'wait_timeout',
};

/** These come last, because they change or break connections of the pool. */
export function brokenConnectionCases(bench: ApplicationBench, database: string): void {
  const { locked, note, notes } = stepsOf(bench);
  const isPostgres = database === 'PostgreSQL';

  if (!isPostgres) {
    it('stores no credit after a caught lock timeout has undone the debit', async () => {
      const [setting] = await bench.direct<{ isOn: unknown }>('SELECT @@innodb_rollback_on_timeout AS isOn');
      if (Number(setting?.isOn) !== 1) notRun('The server has no innodb_rollback_on_timeout.');
      const other = bench.database.dataSource.createQueryRunner();
      await other.query('START TRANSACTION');
      await other.query(`UPDATE ${bench.stock} SET quantity = 5`);
      const call = locked(async () => {
        await note(1);
        // MySQL takes no less than a second.
        await bench.query(`SET SESSION innodb_lock_wait_timeout = ${database === 'MySQL' ? 1 : 0}`);
        await outcome(bench.query(`UPDATE ${bench.stock} SET quantity = 6`));
        await note(2);
      });
      const end = await endOf(bench, call);
      await other.query('ROLLBACK').finally(() => other.release());
      expect(end).toEqual(ROLLED_BACK);
    });
  }

  // postgres.js throws outside every promise when the connection of a transaction ends.
  if (bench.setup.client.endsWith('postgres.js')) return;

  it('does not say "rolled back" when the answer to its COMMIT is lost', async () => {
    const ran = jest.fn();
    const call = locked(async () => {
      await note(1);
      afterCommit(ran);
      bench.proxy.cause('lose the reply', /commit(?!ted|, ROLLBACK)|\(TRUE\)/i);
    });
    expect(await endOf(bench, call)).toEqual({ ...MAY_BE_STORED, stored: [1] });
    expect(ran).not.toHaveBeenCalled();
  });

  const cutQuery = () => (bench.proxy.cause('lose the reply', /SELECT 56/), bench.query('SELECT 56'));
  const sessionId = async () => {
    const [row] = await bench.app.rows(`SELECT ${isPostgres ? 'pg_backend_pid' : 'CONNECTION_ID'}() AS id`);
    return Number(row?.['id']);
  };
  const endSession = (id: number) => (isPostgres ? `SELECT pg_terminate_backend(${id})` : `KILL ${id}`);

  it.each([
    ['breaks, and the method catches that', () => outcome(cutQuery())],
    ['breaks, and the method goes on to read', () => outcome(cutQuery()).then(notes).then(fails)],
    ['breaks in a query', cutQuery],
    ['breaks in a nested transaction', () => bench.app.transaction(cutQuery)],
    ['is ended in a query', async () => bench.query(endSession(await sessionId())).then(() => note(2))],
    ['is ended between queries', async () => bench.direct(endSession(await sessionId())).then(() => note(2))],
  ])('says that it was rolled back when its connection %s', async (_how, method) => {
    const call = locked(() => note(1).then<unknown>(method));
    expect(await endOf(bench, call)).toEqual(ROLLED_BACK);
  });

  it('says that it was rolled back when a loss ends its query', async () => {
    const call = locked(async () => {
      await note(1);
      const sleeping = bench.query(isPostgres ? 'SELECT pg_sleep(57)' : 'SELECT 1 FROM (SELECT SLEEP(57)) s');
      sleeping.catch(() => undefined);
      await eventually('it is sent', () => bench.proxy.sent.slice(-5).some((text) => text.includes('(57)')));
      await bench.loseLock();
      await sleeping;
    });
    expect(await endOf(bench, call)).toEqual(ROLLED_BACK);
  });

  it('rejects with the method’s own error after its connection has broken', async () => {
    const call = locked(() => note(1).then(() => cutQuery().catch(fails)));
    expect(await endOf(bench, call)).toEqual({ code: 'no', stored: [] });
  });

  it('lets the next call in after a holder has fallen silent', async () => {
    const limit = `SET SESSION ${IDLE_LIMITS[database]} = ${isPostgres ? 500 : 1}`;
    const silent = locked(
      async () => {
        await note(1);
        // TypeORM's connection has the limit of its `ttl`.
        if (bench.setup.client !== 'TypeORM') await bench.query(limit);
        bench.proxy.cause('fall silent', /SELECT 56/);
        const unanswered = outcome(bench.query('SELECT 56'));
        await eventually('the holder is silent', () => bench.proxy.pending === 0);
        if (bench.isFenced) await bench.locks.forceRelease(bench.key);
        isSilent.open();
        await unanswered;
      },
      'stock',
      { ttl: 2_000 },
    );
    const isSilent = gate();
    await Promise.race([isSilent.passed, silent]);
    const ended = outcome(silent);
    expect(
      await endOf(
        bench,
        locked(() => note(2)),
      ),
    ).toEqual({ code: 'fine', stored: [2] });
    expect(await ended).toBe('LOCK_LOST');
  });
}
