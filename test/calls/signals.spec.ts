import { getEventListeners } from 'node:events';
import { setImmediate as turn } from 'node:timers/promises';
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
  const listen = (lease: Lease, capture = false) =>
    lease.signal.addEventListener('abort', () => void lease.release(), { capture });

  async function manyCalls(work: (lease: Lease) => unknown = listen, count = 100) {
    const signals: WeakRef<AbortSignal>[] = [];
    for (let call = 0; call < count; call += 1)
      await locks.run(keys, (lease) => (signals.push(new WeakRef(lease.signal)), work(lease)), options);
    return signals;
  }

  function expectCollected(signals: WeakRef<AbortSignal>[]) {
    const kept = () => collectGarbage().then(() => signals.filter((signal) => signal.deref()).length);
    return eventually('the collection', async () => (await kept()) < signals.length / 5, 10_000);
  }

  it('keeps no ended call that has listened', async () => expectCollected(await manyCalls()));

  it('keeps no ended call whose un-awaited work listens later', async () => {
    const signals = await manyCalls((lease) => void turn().then(() => listen(lease)));
    await expectCollected(signals);
  });

  it.each([false, true])('keeps no borrower after the outer release (capture: %s)', async (capture) =>
    expectCollected(await locks.run('a', () => manyCalls((lease) => listen(lease, capture)))),
  );

  it('keeps no borrower of a long-held key that has left no listener', () =>
    locks.run('a', async () => expectCollected(await manyCalls(() => undefined))));

  it('keeps no borrower of a long-held key that has reset its onabort', () => {
    const reset = ({ signal }: Lease) => {
      signal.onabort = () => undefined;
      signal.onabort = null;
    };
    return locks.run(keys.slice(-1), async () => expectCollected(await manyCalls(reset)));
  });

  it('keeps few borrowers of a long-held key whose listeners are removed after their end', async () => {
    let previous: AbortSignal | undefined;
    const listener = () => undefined;
    const replace = ({ signal }: Lease) => {
      previous?.removeEventListener('abort', listener);
      (previous = signal).addEventListener('abort', listener);
    };
    await locks.run('a', async () => expectCollected(await manyCalls(replace, 5_100)));
    expect(printed()).not.toContain('has ended with a listener');
  });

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

  it.each([
    ['their signal', (signal: AbortSignal) => signal],
    ['a derived signal', (signal: AbortSignal) => AbortSignal.any([signal])],
  ])('tells a loss to all ended borrowers that listen to %s', async (_name, derive) => {
    const outer = await locks.acquire('a');
    let heard = 0;
    await outer.run(() =>
      manyCalls(({ signal }) => derive(signal).addEventListener('abort', () => (heard += 1)), 250),
    );
    await collectGarbage();
    await locks.forceRelease('a');
    expect(heard).toBe(250);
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

it.each([
  ['a', 'b'],
  ['b', 'a'],
])('a borrower hears the loss of %s after the release of %s', async (lost, released) => {
  const outer = await locks.acquire(lost);
  let heard = 0;
  const listen = ({ signal }: Lease) => signal.addEventListener('abort', () => (heard += 1));
  await outer.run(() => locks.run(lost, () => locks.run(released, () => locks.run(['a', 'b'], listen))));
  await collectGarbage();
  await locks.forceRelease(lost);
  expect(heard).toBe(1);
});

it('removes the listeners of a borrower whose other lock has ended before', async () => {
  const listen = ({ signal }: Lease) => (signal.addEventListener('abort', () => undefined), signal);
  const signals = await locks.run('b', () =>
    locks.run('a', async () => [await locks.run(['a', 'b'], listen), await locks.run(['a', 'c'], listen)]),
  );
  await turn();
  expect(signals.flatMap((signal) => getEventListeners(signal, 'abort'))).toEqual([]);
});
