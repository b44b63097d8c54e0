/** Every setup meets every fault of its connection, in a call that writes a row, sends a query, and writes another row. */
import { setTimeout as pause } from 'node:timers/promises';
import { npmVersion } from 'drizzle-orm/version';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import { databaseTextOf } from '../../../libs/lock/src/transactions/state/statement-failures';
import postgresJs from '../../../node_modules/postgres/package.json';
import { eventually } from '../../support/eventually';
import { printed } from '../../support/printed';
import type { Mishap } from './message-relay';
import { brokenPromise, type FaultyCall, KEY, type Outcome, outcomeOf, type Promised } from './promises';
import { describeSetUps } from './scene';
import type { Database, Send } from './setups';
import { LIMITS } from './timeouts';

/** The cells that stay wrong, because the clients have no plain cure. `docs/edge-cases/pools.md` and `transactions/state/statement-failures.ts` state these limits. */
const WRONG_CELLS: Readonly<Record<string, Readonly<Record<string, Promised>>>> = {
  // From 1.0.0-rc.6 on, Drizzle releases the connection after a failed BEGIN.
  ...(/^0\.|beta|rc\.[1-5]\b/.test(npmVersion) && {
    'Drizzle on pg through nestjs-cls': {
      'reset before BEGIN': 'the pool is whole',
      'reset after BEGIN': 'the pool is whole',
      'delay BEGIN': 'no transaction stays open',
    },
  }),
  ...(postgresJs.version.startsWith('3.') && {
    'Drizzle on postgres.js through nestjs-cls': {
      'reset before SET TRANSACTION': 'the pool is whole',
      'reset after SET TRANSACTION': 'the pool is whole',
    },
  }),
  MikroORM: { 'delay BEGIN': 'no transaction stays open' },
  Kysely: { 'delay BEGIN': 'no transaction stays open' },
};

const WARNING = 'A BEGIN has timed out';

interface Steps {
  readonly afterFirstWrite?: () => Promise<unknown>;
  readonly query?: () => Promise<unknown>;
  readonly afterLastWrite?: () => Promise<unknown>;
}

/** Only the messages that begin a transaction have names. A few bytes of the protocol come before their text. */
function nameOf(message: string): string | undefined {
  if (/^.{0,5}(begin|start transaction)\b/is.test(message)) return 'BEGIN';
  return /^.{0,5}set transaction\b/is.test(message) ? 'SET TRANSACTION' : undefined;
}

export function describeEveryFault(database: Database): void {
  describeSetUps(database, (scene) => {
    const { setup } = scene;

    function call(steps: Steps = {}): FaultyCall {
      const id = scene.newId();
      const { send } = scene.client;
      const method = async () => {
        await send(scene.insert(id));
        await steps.afterFirstWrite?.();
        await (steps.query?.() ?? send(scene.blockedQuery));
        await send(scene.insert(id + 1));
        await steps.afterLastWrite?.();
      };
      return { id, outcome: outcomeOf(scene.shop.inTransaction(KEY, method)) };
    }

    async function expectPromisesKept(faulty: FaultyCall, outcome: Outcome) {
      expect(await brokenPromise(scene, faulty)).toBeUndefined();
      expect(await faulty.outcome).toBe(outcome);
    }

    /** Hits the first message of one call, the second of the next, and so on, until a call ends without that many. */
    async function hitEachMessage(mishap: Mishap) {
      const known = WRONG_CELLS[setup.name] ?? {};
      const cells: { name: string; outcome: Outcome; broken: Promised | undefined }[] = [];
      for (let number = 1; ; number += 1) {
        const { relay } = scene;
        relay.watch(mishap, number);
        const faulty = call();
        let hasEnded = false;
        void faulty.outcome.then(() => (hasEnded = true));
        await eventually('the message is sent', () => relay.hit !== undefined || hasEnded);
        const { hit } = relay;
        if (hit !== undefined && mishap === 'delay') await scene.expire(LIMITS.query_timeout, faulty.outcome);
        await relay.deliver();
        if (hit === undefined) break;
        const name = `${mishap} ${nameOf(hit) ?? number}`;
        const broken = await brokenPromise(scene, faulty, known[name]);
        cells.push({ name, broken, outcome: broken === 'the call ends' ? 'unknown' : await faulty.outcome });
      }
      const wrong = cells.flatMap(({ name, broken }) => (broken === undefined ? [] : [[name, broken]]));
      expect(wrong).toEqual(Object.entries(known).filter(([name]) => name.startsWith(mishap)));
      expect(cells.length).toBeGreaterThanOrEqual(5);
      // The last message is the COMMIT, and no earlier one may leave the caller in doubt.
      expect(cells.pop()?.outcome).not.toBe('not stored');
      expect(cells.filter(({ outcome }) => outcome === 'unknown')).toEqual([]);
    }

    it('keeps its promises if a reset comes before the server has a message', () =>
      hitEachMessage('reset before'));

    it('keeps its promises if a reset comes after the server has a message', () =>
      hitEachMessage('reset after'));

    if (setup.name.includes('postgres.js')) {
      it.each([
        ['replaces', () => Promise.reject(new Error('The order was not saved.'))],
        ['ignores', () => undefined],
      ])('keeps its promises if a transaction inside a lock %s the error of a reset', async (_, handle) => {
        const { client, relay, shop } = scene;
        const id = scene.newId();
        const work = (send: Send) => (relay.watch('reset before', 1), send(scene.insert(id)).catch(handle));
        const outcome = outcomeOf(shop.withoutTransaction(KEY, () => client.transaction(work)));
        await expectPromisesKept({ id, outcome }, 'not stored');
      });

      it("keeps its promises if a reset hits a call in the application's transaction", async () => {
        for (let number = 1; ; number += 1) {
          const { client, relay, shop } = scene;
          const id = scene.newId();
          const write = () => client.send(scene.insert(id)).then(() => client.send(scene.insert(id + 1)));
          const work = () => (relay.watch('reset before', number), shop.inTransaction(KEY, write));
          const outcome = outcomeOf(client.transaction(work));
          await outcome.finally(() => relay.deliver());
          if (relay.hit === undefined) return expect(number).toBeGreaterThan(5);
          expect([number, await brokenPromise(scene, { id, outcome })]).toEqual([number, undefined]);
        }
      });
    }

    if (setup.hasPg) {
      it('keeps its promises if a message arrives after query_timeout', async () => {
        await hitEachMessage('delay');
        expect(printed().includes(WARNING)).toBe(['MikroORM', 'Kysely'].includes(setup.name));
      });
    }

    if (WRONG_CELLS[setup.name]?.['delay BEGIN'] !== undefined) {
      if (setup.hasPg && !setup.name.includes('Drizzle'))
        it('warns only of the first BEGIN that times out', async () => {
          for (let round = 0; round < 2; round += 1) {
            scene.relay.watch('delay', 1);
            const { outcome } = call();
            await eventually('the BEGIN is sent', () => scene.relay.hit !== undefined);
            await scene.expire(LIMITS.query_timeout, outcome);
            await scene.relay.deliver();
          }
          await scene.startAfresh();
          expect(printed().split(WARNING)).toHaveLength(2);
        });

      it('commits a call whose BEGIN is late, if no query_timeout expires', async () => {
        scene.relay.watch('delay', 1);
        const late = call();
        await eventually('the BEGIN is sent', () => scene.relay.hit !== undefined);
        await scene.relay.deliver();
        await expectPromisesKept(late, 'stored');
      });
    }

    for (const [name, { limit, send }] of Object.entries(setup.timeouts)) {
      it(`stores nothing if a slow query exceeds the client's ${name}`, async () => {
        const unblock = await scene.blockQueries();
        const faulty = call({ query: send && (() => send(scene.app, scene.blockedQuery)) });
        await scene.untilBlocked();
        await scene.expire(limit, faulty.outcome).finally(unblock);
        await expectPromisesKept(faulty, 'not stored');
        expect(printed()).not.toContain(WARNING);
      });

      if (setup.name === 'TypeORM')
        it(`stores nothing of the application's transaction with a lock after ${name}`, async () => {
          const id = scene.newId();
          const unblock = await scene.blockQueries();
          const work = (own: Send) =>
            scene.shop.withoutTransaction(KEY, () =>
              own(scene.insert(id)).then(() => own(scene.blockedQuery)),
            );
          const outcome = outcomeOf(scene.client.transaction(work));
          await scene.untilBlocked();
          await scene.expire(limit, outcome).finally(unblock);
          await expectPromisesKept({ id, outcome }, 'not stored');
        });
    }

    it("stores nothing if a slow query exceeds the server's timeout", async () => {
      const { blockedQuery, client } = scene;
      const limited = {
        PostgreSQL: ['SET LOCAL statement_timeout = 50', blockedQuery],
        MariaDB: [`SET STATEMENT max_statement_time = 0.05 FOR ${blockedQuery}`],
        MySQL: [blockedQuery.replace('SELECT', 'SELECT /*+ MAX_EXECUTION_TIME(50) */')],
      }[database];
      const unblock = await scene.blockQueries();
      let error: unknown;
      const query = async () => {
        for (const sql of limited)
          await client.send(sql).catch((each: Error) => Promise.reject((error = each)));
      };
      const faulty = call({ query });
      await faulty.outcome.finally(unblock);
      expect(databaseTextOf(error)).toMatch(/statement timeout|execution was interrupted/);
      await expectPromisesKept(faulty, 'not stored');
    });

    /** Pauses a call at a step, causes the fault, and lets the call go on. */
    async function interrupted(step: 'afterFirstWrite' | 'afterLastWrite', fault: () => Promise<void>) {
      const [paused, resumed] = [gate(), gate()];
      scene.relay.watch();
      const faulty = call({ [step]: () => (paused.open(), resumed.passed) });
      await paused.passed;
      await fault().finally(resumed.open);
      return faulty;
    }

    it('stores nothing if the server ends the session between two queries', async () => {
      await expectPromisesKept(await interrupted('afterFirstWrite', () => scene.endSession()), 'not stored');
    });

    it('stores nothing if the server ends the session after the last query', async () => {
      const faulty = await interrupted('afterLastWrite', () => scene.endSession());
      expect(await brokenPromise(scene, faulty)).toBeUndefined();
      expect(await faulty.outcome).not.toBe('stored');
    });

    it('goes on if the server ends an idle session', async () => {
      scene.relay.watch();
      const earlier = call();
      await earlier.outcome;
      await scene.endSession();
      await expectPromisesKept(earlier, 'stored');
    });

    if (setup.name === 'Prisma' && setup.hasPg) {
      it('survives the end of a session that the pool is handing to a transaction', async () => {
        const { client, blockedQuery } = scene;
        const unblock = await scene.blockQueries();
        const others = Array.from({ length: setup.poolSize - 1 }, () => client.send(blockedQuery));
        const last = client.send("SELECT set_config('idle_session_timeout', '1', false) FROM pg_sleep(1)");
        await scene.untilBlocked();
        const waiter = call();
        await pause(300);
        // The process is busy, so it reads the answer and the end of its session together.
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1_200);
        await Promise.all([last.finally(unblock), ...others]);
        expect(await brokenPromise(scene, waiter)).toBeUndefined();
      });
    }

    it('survives a restart of the database during a call', async () => {
      await expectPromisesKept(
        await interrupted('afterFirstWrite', () => scene.restartServer()),
        'not stored',
      );
    });
  });
}
