/** More programs in which a query of `pg` meets its `query_timeout`, so that the statements behind it time out unsent. */
import { setTimeout as pause } from 'node:timers/promises';
import type { Type } from '@nestjs/common';
import { Utils } from '@mikro-orm/core';
import { PrismaPg } from '@prisma/adapter-pg';
import { TransactionHost } from '@nestjs-cls/transactional';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import type { Knex } from 'knex';
import type { PoolClient } from 'pg';
import { eventually } from '../../support/eventually';
import type { PrismaClient } from '../../support/prisma/generated/prisma/client';
import { brokenPromise, KEY, outcomeOf } from './promises';
import { describeSetUps } from './scene';
import { type Send, setupsOn } from './setups';
import { LIMITS } from './timeouts';

/** The others end such a connection by themselves. Reversed, so that here `clsTransactions()` is the first to patch Prisma's adapter. */
const SET_UPS = setupsOn('PostgreSQL')
  .filter(({ name }) => /TypeORM|MikroORM|Prisma|Drizzle on pg|Knex/.test(name))
  .toReversed();

const ON_KNEX = Utils.getORMVersion().startsWith('6.') ? ['Knex', 'MikroORM'] : ['Knex'];

describeSetUps(
  'PostgreSQL',
  (scene) => {
    /** The program gets a function that writes a row, and then sends the slow query. */
    async function expectNothingStored(
      program: (work: (send?: Send) => Promise<unknown>) => Promise<unknown>,
    ) {
      const id = scene.newId();
      const unblock = await scene.blockQueries();
      const work = (send = scene.client.send) => send(scene.insert(id)).then(() => send(scene.blockedQuery));
      const outcome = outcomeOf(program(work));
      await scene.untilBlocked();
      await scene.expire(LIMITS.query_timeout, outcome).finally(unblock);
      expect([await brokenPromise(scene, { id, outcome }), await outcome]).toEqual([undefined, 'not stored']);
    }
    const caught = (work: Promise<unknown>) => work.catch(() => undefined);

    // TypeORM's layer sends its COMMIT without that timeout, so there the call succeeds.
    if (scene.setup.name !== 'TypeORM')
      it('stores nothing of a call that catches the timeout', () =>
        expectNothingStored((work) => scene.shop.inTransaction(KEY, () => caught(work()))));

    it('stores nothing of a call whose nested call times out', () =>
      expectNothingStored((work) =>
        scene.shop.inTransaction(KEY, () => caught(scene.shop.inTransaction('inner', work))),
      ));

    describe.each(['inTransaction', 'withoutTransaction'] as const)('and a lock %s', (method) => {
      it("stores nothing of the application's transaction around the call", () =>
        expectNothingStored((work) =>
          scene.client.transaction((send) => scene.shop[method](KEY, () => work(send))),
        ));

      it('stores nothing of that transaction if it times out after the call', () =>
        expectNothingStored((work) =>
          scene.client.transaction((send) => scene.shop[method](KEY, () => pause(0)).then(() => work(send))),
        ));

      it('stores nothing of that transaction if it catches the timeout', () =>
        expectNothingStored((work) =>
          scene.client.transaction((send) => scene.shop[method](KEY, () => caught(work(send)))),
        ));
    });

    it('stores nothing of a transaction that a locked method begins itself', () =>
      expectNothingStored((work) =>
        scene.shop.withoutTransaction(KEY, () => scene.client.transaction(work)),
      ));

    it('commits a call that catches the timeout, if the query ends in time for the next', async () => {
      const id = scene.newId();
      const { send } = scene.client;
      const unblock = await scene.blockQueries();
      const method = async () => {
        await send(scene.insert(id));
        await caught(send(scene.blockedQuery));
        await send(scene.insert(id + 1));
      };
      const outcome = outcomeOf(scene.shop.inTransaction(KEY, method));
      await scene.untilBlocked();
      expect(scene.timeouts.expire(LIMITS.query_timeout)).toBe(true);
      await unblock();
      expect([await brokenPromise(scene, { id, outcome }), await outcome]).toEqual([undefined, 'stored']);
    });

    it("keeps the connection and the application's error if the ROLLBACK is answered", async () => {
      const unblock = await scene.blockQueries();
      const own = new Error('The report took too long.');
      const work = (send: Send) => send(scene.blockedQuery).catch(() => Promise.reject(own));
      scene.relay.watch();
      const call = scene.shop.withoutTransaction(KEY, () => scene.client.transaction(work));
      await scene.untilBlocked();
      scene.timeouts.expire(LIMITS.query_timeout);
      await Promise.all([expect(call).rejects.toBe(own), unblock()]);
      expect([await scene.useWholePool(), scene.relay.isWatchedClosed]).toEqual([true, false]);
    });

    describe('and a method that repeats a write after its timeout', () => {
      const slowWrite = (id: number) =>
        scene.client.send(`INSERT INTO entry SELECT ${id} FROM gate FOR SHARE`);

      it('stores it twice with query_timeout', async () => {
        const id = scene.newId();
        const unblock = await scene.blockQueries();
        const call = scene.shop.inTransaction(KEY, () => slowWrite(id).catch(() => slowWrite(id + 1)));
        await scene.untilBlocked();
        scene.timeouts.expire(LIMITS.query_timeout);
        await Promise.all([unblock(), call]);
        expect(await scene.stored(id)).toBe(2);
      });

      it('stores it once with statement_timeout', async () => {
        const id = scene.newId();
        const unblock = await scene.blockQueries();
        const limited = () => scene.client.send('SET LOCAL statement_timeout = 50').then(() => slowWrite(id));
        await scene.shop.inTransaction(KEY, () =>
          scene.shop.inTransaction(KEY, limited).catch(() => unblock().then(() => slowWrite(id + 1))),
        );
        expect(await scene.stored(id)).toBe(1);
      });
    });

    if (scene.setup.name === 'Prisma') {
      it('stores nothing of a nested transaction whose rollback times out', async () => {
        const id = scene.newId();
        const db = scene.app.get(scene.load('./prisma.module')['PrismaService'] as Type<PrismaClient>);
        const unblock = await scene.blockQueries();
        const nested = (tx: Pick<PrismaClient, '$transaction'>) =>
          tx.$transaction(async (inner) => {
            for (const sql of [scene.insert(id), scene.blockedQuery]) await inner.$queryRawUnsafe(sql);
          });
        const method = () => db.$transaction((tx) => nested(tx).catch(unblock), { timeout: 120_000 });
        const outcome = outcomeOf(scene.shop.withoutTransaction(KEY, method));
        await scene.untilBlocked();
        for (const what of ['the query', 'its rollback'])
          await eventually(`${what} times out`, () => scene.timeouts.expire(LIMITS.query_timeout));
        expect([await brokenPromise(scene, { id, outcome }), await outcome]).toEqual([
          undefined,
          'not stored',
        ]);
      });

      it('reports such a ROLLBACK as done, because Prisma 6 would keep its connection', async () => {
        const adapter = await new PrismaPg({ connectionString: process.env['DATABASE_URL'] }).connect();
        const tx = await adapter.startTransaction();
        const send = (sql: string) => tx.executeRaw({ sql, args: [], argTypes: [] });
        const unblock = await scene.blockQueries();
        const ended = send(scene.blockedQuery).catch(() => send('ROLLBACK'));
        await scene.untilBlocked();
        await scene.expire(LIMITS.query_timeout, ended).finally(unblock);
        await tx.rollback().then(() => adapter.dispose());
        expect(await ended).toBe(0);
      });
    }

    if (ON_KNEX.includes(scene.setup.name)) {
      it('stores nothing if the ROLLBACK times out after the 5 s that Knex waits', async () => {
        const id = scene.newId();
        const { send } = scene.client;
        const unblock = await scene.blockQueries();
        const method = () => send(scene.insert(id)).then(() => send(scene.blockedQuery));
        const outcome = outcomeOf(scene.shop.inTransaction(KEY, method));
        await scene.untilBlocked();
        for (const what of ['the query', 'the question whether the transaction is open'])
          await eventually(`${what} times out`, () => scene.timeouts.expire(LIMITS.query_timeout));
        await outcome;
        expect(scene.timeouts.expire(LIMITS.query_timeout)).toBe(true);
        await unblock();
        expect([await brokenPromise(scene, { id, outcome }), await outcome]).toEqual([
          undefined,
          'not stored',
        ]);
      });
    }

    if (scene.setup.name === 'Knex') {
      it('keeps the connection if the server refuses the BEGIN', async () => {
        const host = scene.app.get<TransactionHost>(TransactionHost);
        scene.relay.watch();
        const refused = host.withTransaction({ isolationLevel: 'snapshot' } as never, () => pause(0));
        await expect(refused).rejects.toThrow('syntax error');
        expect([await scene.useWholePool(), scene.relay.isWatchedClosed]).toEqual([true, false]);
      });

      it('gives a query that waits for the ended connection another one', async () => {
        const knex = scene.app.get<Knex>('KNEX');
        const others = await Promise.all(
          Array.from({ length: scene.setup.poolSize - 1 }, () => knex.transaction()),
        );
        const unblock = await scene.blockQueries();
        const call = outcomeOf(scene.shop.inTransaction(KEY, () => scene.client.send(scene.blockedQuery)));
        await scene.untilBlocked();
        const waiter = outcomeOf(scene.client.send(scene.insert(scene.newId())));
        for (const what of ['the query', 'the question whether the transaction is open', 'the ROLLBACK'])
          await eventually(`${what} times out`, () => scene.timeouts.expire(LIMITS.query_timeout));
        const outcomes = await Promise.all([call, waiter]);
        await Promise.all([unblock(), ...others.map(async (each) => each.rollback())]);
        expect(outcomes).toEqual(['not stored', 'stored']);
      });
    }

    if (scene.setup.name === 'Drizzle on pg') {
      it('leaves a transaction without a lock to its client', async () => {
        const unblock = await scene.blockQueries();
        scene.relay.watch();
        const ended = outcomeOf(scene.client.transaction((send) => send(scene.blockedQuery)));
        await scene.untilBlocked();
        await scene.expire(LIMITS.query_timeout, ended).finally(unblock);
        expect([await ended, await scene.useWholePool(), scene.relay.isWatchedClosed]).toEqual([
          'not stored',
          true,
          false,
        ]);
      });

      it('stores nothing if the slow query was sent past the library', () =>
        expectNothingStored((work) =>
          scene.shop.inTransaction(KEY, () =>
            scene.app.get<NodePgDatabase>('DRIZZLE').transaction(async (tx) => {
              const { client } = tx._.session as unknown as { client: PoolClient };
              await work((sql) => client.query(sql));
            }),
          ),
        ));
    }
  },
  SET_UPS,
);
