import { type Lease, outsideLocks } from 'nestjs-distributed-lock';
import { eventually } from '../../support/eventually';
import type { Faults } from '../scene';
import { withEachStrategy, withFencedTransactions, withRedisLock, withTypeormLock } from '../strategies';

/** Asks the store, so that the holder needn't wait for its next renewal. */
function untilLost(lease: Lease): Promise<void> {
  return eventually('the lock is lost', async () => {
    await lease.extend('10m').catch(() => undefined);
    return lease.isLost;
  });
}

function untilAborted({ signal }: Lease): Promise<void> {
  return eventually('the signal aborts', () => signal.aborted);
}

function pause(ms: number): void {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);
}

export const LOST: Faults = {
  ...withEachStrategy('An operator releases the lock by force', async (scene, { settings }) => {
    const operator = await scene.start(settings);
    const work = async (lease: Lease) => {
      await outsideLocks(() => operator.locks.forceRelease('stock:42'));
      await untilLost(lease);
    };
    await (await scene.start(settings, { work })).sell();
  }),

  ...withEachStrategy('A process pauses for longer than its ttl', async (scene, { settings }) => {
    const work = (lease: Lease) => (pause(3_100), untilAborted(lease));
    await (await scene.start(settings, { options: { ttl: '3s' }, work })).sell();
  }),

  async 'A method runs for longer than holdAtMost'(scene) {
    const { settings } = await withRedisLock(scene);
    await (await scene.start(settings, { options: { holdAtMost: '1s' }, work: untilAborted })).sell();
  },

  async 'A process pauses for longer than its ttl, and then writes in its transaction'(scene) {
    const { settings } = await withFencedTransactions(scene);
    const work = async (lease: Lease) => {
      pause(3_100);
      await untilAborted(lease);
      await scene.write();
    };
    await (await scene.start(settings, { options: { transaction: true, ttl: '3s' }, work })).sell();
  },

  async 'A step of a longer run loses its lock, and then writes in its transaction'(scene) {
    const { settings } = await withFencedTransactions(scene);
    const step = async (lease: Lease) => {
      await app.locks.forceRelease('stock:42');
      await untilLost(lease);
      await scene.write();
    };
    const app = await scene.start(settings, {
      options: { transaction: false },
      work: () => app.locks.run('stock:42', step, { transaction: true }),
    });
    await app.sell();
  },

  async 'The lock is lost, and the method throws an error of its own'(scene) {
    const work = async (lease: Lease) => {
      await app.locks.forceRelease('stock:42');
      await untilLost(lease);
      throw new Error('The payment was cancelled.');
    };
    const app = await scene.start((await withRedisLock(scene)).settings, { work });
    await app.sell();
    await scene.logged(/lost its lock/);
  },

  async 'The database ends the session of typeormLock()'(scene) {
    const work = async (lease: Lease) => {
      await outsideLocks(() =>
        scene.query("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'"),
      );
      await untilAborted(lease);
      await scene.write();
    };
    await (await scene.start((await withTypeormLock(scene)).settings, { work })).sell();
  },
};
