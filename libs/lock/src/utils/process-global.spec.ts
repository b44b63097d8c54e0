import * as library from '../index.js';

const BUILD = Symbol.for('nestjs-distributed-lock@unbuilt');
const RELEASES = Symbol.for('nestjs-distributed-lock:versions');

function loadAgain(entry = '../index.js') {
  let copy = library;
  jest.isolateModules(() => (copy = jest.requireActual(entry)));
  return copy;
}

it('shows a call to a second copy of this release', async () => {
  const copy = loadAgain();
  await using locks = await library.createLocks({ strategy: library.memoryLock() });
  expect(copy.LockService).not.toBe(library.LockService);
  expect(await locks.run('stock:1', () => copy.currentLease()?.key)).toBe('stock:1');
});

it.each(['../index.js', '../entries/redis.js', '../entries/typeorm.js', '../entries/testing.js'])(
  'refuses to load %s after another release',
  (entry) => {
    const state: unknown = Reflect.get(globalThis, BUILD);
    Reflect.deleteProperty(globalThis, BUILD);
    try {
      expect(() => loadAgain(entry)).toThrow('"npm ls nestjs-distributed-lock" shows both');
    } finally {
      Reflect.set(globalThis, BUILD, state);
    }
  },
);

it('marks the process for a release that loads later', () => {
  expect(RELEASES in globalThis).toBe(true);
});
