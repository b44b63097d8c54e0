/** An uncaught error of a driver fails the running test, so each test also shows that the process lives. */
import { drizzle as onMysql } from 'drizzle-orm/mysql2';
import { int, mysqlTable } from 'drizzle-orm/mysql-core';
import { drizzle as onPg, type NodePgDatabase } from 'drizzle-orm/node-postgres';
import { drizzle as onPostgresJs } from 'drizzle-orm/postgres-js';
import { createPool, type PoolConnection } from 'mysql2/promise';
import { LockError } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { Pool } from 'pg';
import postgres from 'postgres';
import { errorResponseOf } from '../../libs/lock/src/nest/http/lock-error-responses';
import { rowsOf } from '../../libs/lock/src/sql/response-rows';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { createStock, quantityOf, startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { StatementProxy } from '../support/statement-proxy';
import { TcpProxy } from '../support/tcp-proxy';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

const POOL_SIZE = 2;

let closedByPostgresJs = 0;

/** `pg` has only the listener for idle connections, as many applications have. Without `prepare`, postgres.js sends the text of each COMMIT. */
const DRIVERS = {
  pg: (url: string) =>
    onPg({ client: new Pool({ connectionString: url, max: POOL_SIZE }).on('error', () => undefined) }),
  'postgres.js': (url: string) =>
    onPostgresJs({
      client: postgres(url, {
        max: POOL_SIZE,
        backoff: false,
        prepare: false,
        onclose: () => (closedByPostgresJs += 1),
      }),
    }),
  mysql2: (url: string) => onMysql({ client: createPool({ uri: url, connectionLimit: POOL_SIZE }) }),
};

describeOnDatabases('a connection that ends', (bench, isPostgres) => {
  describe.each(isPostgres ? (['pg', 'postgres.js'] as const) : (['mysql2'] as const))(
    'with Drizzle on %s',
    (driver) => {
      let statements: StatementProxy;
      let network: TcpProxy;
      let db: NodePgDatabase & { $client: Pool };
      let app: OrmApplication;

      beforeEach(async () => {
        await createStock(bench);
        statements = await StatementProxy.open(bench.server.url);
        const url = new URL(statements.url);
        network = await TcpProxy.open({ host: url.hostname, port: Number(url.port) });
        url.port = String(network.port);
        db = DRIVERS[driver](url.href) as never;
        const providers = [{ provide: 'CLIENT', useValue: db }];
        app = await startWithOrm({ transactions: drizzleTransactions('CLIENT') }, { providers });
        await locked(() => undefined);
      });
      afterEach(async () => {
        await app.module.close();
        await (driver === 'postgres.js'
          ? (db.$client as unknown as postgres.Sql).end({ timeout: 0 })
          : db.$client.end());
        await Promise.all([network.close(), statements.close()]);
      });

      type Handle = Pick<NodePgDatabase, 'execute'>;
      const locked = (work: () => unknown, key = 'stock') =>
        app.locks.run(key, async () => await work(), { transaction: true });
      const add = (on: Handle = db) =>
        on.execute(`UPDATE ${bench.dataSource.driver.escape('Stock')} SET quantity = quantity + 1`);
      const sessionOf = async (on: Handle = db) =>
        Number(
          rowsOf(await on.execute(`SELECT ${isPostgres ? 'pg_backend_pid()' : 'connection_id()'} AS id`))[0][
            'id'
          ],
        );
      const SESSIONS = isPostgres
        ? 'SELECT pid AS id, query FROM pg_stat_activity'
        : 'SELECT id, info AS query FROM information_schema.processlist';
      const queryOf = async (id: number) =>
        (await bench.dataSource.query<{ id: unknown; query: unknown }[]>(SESSIONS)).find(
          (each) => Number(each.id) === id,
        )?.query;
      /** postgres.js must have noticed too, because it stalls a connection that gets a query in the moment of its closing. */
      async function endSession(id: number, end: () => Promise<unknown>) {
        const before = closedByPostgresJs;
        await end();
        await eventually('the session ends', async () => (await queryOf(id)) === undefined);
        await eventually('the driver notices', () => driver !== 'postgres.js' || closedByPostgresJs > before);
      }
      const kill = (id: number) =>
        endSession(id, () =>
          bench.dataSource.query(isPostgres ? `SELECT pg_terminate_backend(${id})` : `KILL ${id}`),
        );

      /** After a kill during a query, postgres.js gives the old error to the next query of that connection. */
      const dropOldErrors = () =>
        Promise.allSettled(Array.from({ length: POOL_SIZE }, () => db.execute('SELECT 1')));

      /** Each ends the connection of the running call. */
      const ENDS: Record<string, () => Promise<unknown>> = {
        'is killed between queries': async () => kill(await sessionOf()),
        'is killed before a query': async () => kill(await sessionOf()).then(() => add()),
        'is killed in a savepoint': () =>
          db.transaction(async (tx) => kill(await sessionOf(tx)).then(() => add(tx))),
        'is killed during a query': async () => {
          const id = await sessionOf();
          const sleeping = db.execute(isPostgres ? 'SELECT pg_sleep(60)' : 'SELECT sleep(60)').then();
          const killed = eventually('the query runs', async () =>
            String(await queryOf(id)).includes('sleep'),
          ).then(() => kill(id));
          // A query of the bench that outlives the call would keep its lock.
          await Promise.all([sleeping, killed]).finally(() => killed);
        },
        'is closed during a query': () => (statements.cause('lose the reply', /UPDATE/), add()),
        'is reset during a query': () => (network.makeStale('reset'), add()),
        'is reset, and the method goes on': async () => {
          network.makeStale('reset');
          await Promise.allSettled([add(), add()]);
          await Promise.allSettled([add(), db.transaction(add)]);
        },
        'is closed during the last check': () => Promise.resolve(statements.cause('lose the reply', /./)),
        ...(isPostgres && {
          'meets its idle timeout': async () => {
            const id = await sessionOf();
            await endSession(id, () => db.execute('SET LOCAL idle_in_transaction_session_timeout = 50'));
          },
        }),
      };

      /** Calls that wait for each other need all connections. */
      async function expectWholePool(stored = 0) {
        expect([app.isHeld('stock'), await quantityOf(bench)]).toEqual([false, stored]);
        const gates = Array.from({ length: POOL_SIZE }, gate);
        const meet = (own: (typeof gates)[number]) => (
          own.open(),
          Promise.all(gates.map(({ passed }) => passed))
        );
        await Promise.all(gates.map((own, index) => locked(() => meet(own), `other:${index}`)));
        await locked(add);
        expect(await quantityOf(bench)).toBe(stored + 1);
      }

      it.each(Object.entries(ENDS))('fails a call and keeps the pool, if it %s', async (way, end) => {
        for (let count = 0; count <= POOL_SIZE; count += 1) {
          await expect(locked(() => add().then(end))).rejects.toMatchObject({
            code: 'LOCK_LOST',
            isRolledBack: true,
          });
          if (driver === 'postgres.js' && way === 'is killed during a query') await dropOldErrors();
        }
        await expectWholePool();
      });

      it('fails a call and keeps the pool, if it ends at the BEGIN', async () => {
        for (let count = 0; count <= POOL_SIZE; count += 1) {
          statements.cause('lose the reply', /begin|start transaction/);
          await expect(locked(add)).rejects.toMatchObject({ code: 'LOCK_UNAVAILABLE' });
        }
        await expectWholePool();
      });

      it('reports an unknown outcome, if it ends at the COMMIT', async () => {
        const call = locked(() => add().then(() => statements.cause('lose the reply', /commit\b/)));
        await expect(call).rejects.toMatchObject({
          message: expect.stringContaining('it is unknown whether it was done') as unknown,
          isRolledBack: false,
        });
        await expectWholePool(1);
      });

      it('is named in the HTTP answer, instead of a lost lock', async () => {
        const answerOf = (work: () => unknown) =>
          locked(work).catch((error: LockError) => errorResponseOf(error, {}));
        expect([
          await answerOf(async () => kill(await sessionOf())),
          await answerOf(() => statements.cause('lose the reply', /commit\b/)),
        ]).toMatchObject([
          {
            status: 409,
            message: 'The connection to the database failed, and the transaction was rolled back.',
          },
          {
            status: 409,
            message: expect.stringContaining(
              'did not confirm the commit, and the work may be done',
            ) as unknown,
          },
        ]);
      });

      if (driver === 'pg') {
        async function restart() {
          await app.module.close();
          const providers = [{ provide: 'CLIENT', useValue: db }];
          app = await startWithOrm({ transactions: drizzleTransactions('CLIENT') }, { providers });
        }

        it('fails a call if a tracer has bound the session’s transaction()', async () => {
          db = onPg({ client: db.$client });
          const { session } = db._;
          session.transaction = session.transaction.bind(session);
          await restart();
          await expect(locked(async () => kill(await sessionOf()))).rejects.toMatchObject({
            code: 'LOCK_LOST',
          });
          await expectWholePool();
        });

        it('fails a call that gets a connection together with its end', async () => {
          const id = await sessionOf();
          const blocker = bench.dataSource.createQueryRunner();
          await blocker.query('SELECT pg_advisory_lock(1)');
          const query = db.execute('SELECT pg_advisory_xact_lock(1)').then();
          await eventually('the query waits', async () => String(await queryOf(id)).includes('advisory'));
          const other = await db.$client.connect();
          const call = locked(add).catch((error: unknown) => error);
          await eventually('the call waits for a connection', () => db.$client.waitingCount === 1);
          // The process then reads the query's answer and the end of the session at once.
          network.fallSilent();
          await blocker.query('SELECT pg_advisory_unlock(1)').finally(() => blocker.release());
          const idle = `SELECT FROM pg_stat_activity WHERE pid = ${id} AND state = 'idle'`;
          await eventually('the query ends', async () => (await bench.dataSource.query<[]>(idle)).length > 0);
          await kill(id);
          network.speakAgain();
          await query;
          expect(await call).toMatchObject({ code: 'LOCK_UNAVAILABLE' });
          other.release();
          await expectWholePool();
        });

        it('leaves no listener on a connection of the pool', async () => {
          for (let count = 0; count < 3; count += 1) await locked(add);
          const client = await db.$client.connect();
          client.release();
          // The pool has one listener of its own.
          expect([client.listenerCount('error'), db.$client.listenerCount('acquire')]).toEqual([1, 0]);
        });
      }

      if (driver !== 'mysql2') return;

      it('is not blamed for a procedure that commits', async () => {
        await bench.dataSource.query('CREATE PROCEDURE finish() COMMIT');
        const error = await locked(() => db.execute('CALL finish()')).catch((each: unknown) => each);
        expect(errorResponseOf(error as LockError, {}).message).toContain(
          'A statement ended the transaction early',
        );
      });

      it('fails a call that reads an iterator', async () => {
        await bench.dataSource.query(
          `INSERT INTO Stock VALUES ${Array.from({ length: 50_000 }, (_, id) => `(${id + 2}, 0)`).join()}`,
        );
        const rows = (db as unknown as ReturnType<typeof onMysql>)
          .select()
          .from(mysqlTable('Stock', { id: int() }));
        const call = locked(async () => {
          await add();
          for await (const { id } of rows.iterator()) if (id === 1) network.cut();
        });
        await expect(call).rejects.toThrow();
        await expectWholePool();
      });

      it('keeps no listener of an iterator that was read to its end', async () => {
        const counts = await locked(() =>
          (db as unknown as ReturnType<typeof onMysql>).transaction(async (tx) => {
            const { connection } = (tx as unknown as { session: { client: PoolConnection } }).session.client;
            const before = connection.listenerCount('error');
            const ids = [];
            for await (const { id } of tx
              .select()
              .from(mysqlTable('Stock', { id: int() }))
              .iterator())
              ids.push(id);
            return { ids, added: connection.listenerCount('error') - before };
          }),
        );
        expect(counts).toEqual({ ids: [1], added: 0 });
      });

      it('gives code without a lock the errors of its driver', async () => {
        const ended = gate();
        const errors: unknown[] = [];
        const note = (error: unknown) => errors.push(error);
        let late: Promise<unknown> | undefined;
        await db
          .transaction(async (tx) => {
            await kill(await sessionOf(tx));
            await add(tx).catch(note);
            await add(tx).catch(note);
            late = ended.passed.then(() => add(tx)).catch(note);
          })
          .catch(note);
        ended.open();
        await late;
        expect(errors.map((error) => error instanceof LockError)).toEqual([false, false, false, false]);
        expect(await quantityOf(bench)).toBe(0);
      });
    },
  );
});
