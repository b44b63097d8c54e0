/** `afterCommit()` in several `lease.run()` of one lease, without a transaction. */
import { setImmediate as turn } from 'node:timers/promises';
import { afterCommit, createLocks, memoryLock, type Lease, type Locks } from 'nestjs-distributed-lock';

let locks: Locks;
let lease: Lease;
let sent: number[];

beforeEach(async () => {
  locks = await createLocks({ strategy: memoryLock() });
  lease = await locks.acquire('import');
  sent = [];
});
afterEach(() => locks.close());

const send = (id: number) => afterCommit(() => sent.push(id));

function step(succeeds: boolean, work: () => unknown) {
  return lease
    .run(async () => {
      await work();
      if (!succeeds) throw new Error('failed');
    })
    .catch(() => undefined);
}

async function sentAfterRelease() {
  await turn();
  expect(sent).toEqual([]);
  await lease.release();
  await turn();
  return sent;
}

describe.each([[], [0], [1], [2], [0, 1], [0, 2], [1, 2], [0, 1, 2]].map((good) => [good]))(
  'with the good steps %j of three',
  (good: number[]) => {
    it.each(['in a row', 'in parallel'])('only their work runs: %s', async (mode) => {
      for (const id of [0, 1, 2]) {
        const running = step(good.includes(id), () => send(id));
        if (mode === 'in a row') await running;
      }
      expect(await sentAfterRelease()).toEqual(good);
    });

    it('only their work runs, if it comes after the release', async () => {
      let resume!: () => void;
      const released = new Promise<void>((resolve) => (resume = resolve));
      for (const id of [0, 1, 2]) await step(good.includes(id), () => void released.then(() => send(id)));
      await lease.release().then(resume);
      await turn();
      expect(sent).toEqual(good);
    });
  },
);

it('drops the work of a good step inside a step that then fails', async () => {
  await step(false, () => step(true, () => send(1)));
  expect(await sentAfterRelease()).toEqual([]);
});

it('runs the work of a good step that a failed one has scheduled', async () => {
  await new Promise(
    (resolve) => void step(false, () => setImmediate(() => resolve(step(true, () => send(1))))),
  );
  expect(await sentAfterRelease()).toEqual([1]);
});

it('drops the work of an unfinished step if the lease is released after a failure', async () => {
  void step(false, () => (send(1), new Promise(() => undefined)));
  await step(false, () => send(2));
  expect(await sentAfterRelease()).toEqual([]);
});
