import { getEventListeners } from 'node:events';
import { setImmediate as turn, setTimeout as sleep } from 'node:timers/promises';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import { createLocks, LockLostError, memoryLock, type Lease, type Locks } from 'nestjs-distributed-lock';
import { lastValueFrom, of } from 'rxjs';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';

setFlagsFromString('--expose-gc');
const gc = runInNewContext('gc') as () => void;
const collectGarbage = () => turn().then(() => gc());

let locks: Locks;

const pollOnce = () =>
  void locks.tryAcquire('poll').then(
    (lease) => lease?.release(),
    () => undefined,
  );

beforeEach(async () => (locks = await createLocks({ strategy: memoryLock(), shutdownTimeout: '100ms' })));
afterEach(() => locks.close());

describe.each(
  Object.entries({
    run: (options: object) => locks.run('a', () => 1, options),
    acquire: async (options: object) => (await locks.acquire('a', options)).release(),
    observe: (options: object) => lastValueFrom(locks.observe('a', () => of(1), options)),
    lead: (options: object) => locks.lead('a', async () => undefined, options),
  }),
)('the option signal of %s', (_, call) => {
  it.each([
    ['null', null, 0],
    ['a controller', new AbortController(), 0],
    ['a stub', { aborted: false }, 1],
    ['a stub that only takes listeners', { aborted: false, addEventListener() {} }, 1],
  ])('can be %s, on a free and on a held key', async (_name, signal, warnings) => {
    await call({ signal });
    const holder = await locks.acquire('a');
    await Promise.all([call({ signal }), turn().then(() => holder.release())]);
    expect(await locks.inspect('a')).toMatchObject({ held: false });
    expect(printed().match(/ignores its option signal/g) ?? []).toHaveLength(warnings);
  });
});

it('a controller or an aborted stub ends a wait', async () => {
  const [controller, reason] = [new AbortController(), new Error('left')];
  await locks.acquire('a');
  const waits = [controller, { aborted: true, reason }].map((signal) =>
    locks.acquire('a', { signal: signal as never }).catch((error: unknown) => error),
  );
  controller.abort(reason);
  expect(await Promise.all(waits)).toEqual([reason, reason]);
});

describe.each([
  ['holdAtMost', ['a'], { holdAtMost: '1h' }],
  ['two keys', ['a', 'b'], {}],
])('lease.signal with %s', (_, keys, options) => {
  async function expectCollected() {
    const leases: WeakRef<Lease>[] = [];
    const listen = (lease: Lease) => {
      lease.signal.addEventListener('abort', () => void lease.release());
      leases.push(new WeakRef(lease));
    };
    for (let call = 0; call < 100; call += 1) await locks.run(keys, listen, options);
    const kept = () => collectGarbage().then(() => leases.filter((lease) => lease.deref()).length);
    await eventually('the collection', async () => (await kept()) < 20, 10_000);
  }

  it('keeps no ended call that has listened', () => expectCollected());

  it('keeps few ended calls that have borrowed a long-held key', () => locks.run('a', expectCollected));

  it('leaves no listener on the combined signal, which Node would keep', async () => {
    const any = jest.spyOn(AbortSignal, 'any');
    for (let call = 0; call < 100; call += 1) await locks.run(keys, (lease) => lease.signal.aborted, options);
    const combined = any.mock.results.map(({ value }) => value as AbortSignal);
    any.mockRestore();
    expect(combined).toHaveLength(100);
    await eventually('the collection', async () => {
      await collectGarbage();
      return combined.filter((signal) => getEventListeners(signal, 'abort').length > 0).length < 10;
    });
  });

  it('tells a loss to the listeners of a few ended borrowers', async () => {
    const outer = await locks.acquire('a');
    let heard = 0;
    const listen = ({ signal }: Lease) => signal.addEventListener('abort', () => (heard += 1));
    for (let call = 0; call < 8; call += 1) await outer.run(() => locks.run(keys, listen, options));
    await collectGarbage();
    await locks.forceRelease('a');
    expect(heard).toBe(8);
    expect(printed()).not.toContain('may miss');
  });

  it('tells a loss to all ended borrowers whose code still runs', async () => {
    const outer = await locks.acquire('a');
    const timers: NodeJS.Timeout[] = [];
    let heard = 0;
    const poll = ({ signal }: Lease) => {
      signal.addEventListener('abort', () => (heard += 1));
      timers.push(setInterval(pollOnce, 1));
    };
    for (let call = 0; call < 20; call += 1) await outer.run(() => locks.run(keys, poll, options));
    await sleep(5);
    await collectGarbage();
    await locks.forceRelease('a');
    timers.forEach(clearInterval);
    expect(heard).toBe(20);
  });

  it('tells a loss to a call that has only a listener', async () => {
    let heard: unknown;
    await locks
      .acquire(keys, options)
      .then(({ signal }) => signal.addEventListener('abort', () => void (heard = signal.reason)));
    await collectGarbage();
    await locks.forceRelease('a');
    expect(heard).toBeInstanceOf(LockLostError);
  });

  it('tells the loss of a borrowed key after the nested call has ended', async () => {
    const outer = await locks.acquire('a');
    const signal = await outer.run(() => locks.run(keys, (lease) => lease.signal, options));
    await collectGarbage();
    await locks.forceRelease('a');
    expect(signal.reason).toBeInstanceOf(LockLostError);
  });
});

it('warns once if many ended borrowers have left a listener', async () => {
  await locks.run('a', async () => {
    for (let call = 0; call < 20; call += 1) {
      await using lease = await locks.acquire(['a', 'b']);
      lease.signal.addEventListener('abort', () => undefined);
    }
  });
  expect(printed().match(/LockService.acquire has ended with a listener/g)).toHaveLength(1);
});
