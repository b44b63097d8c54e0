import { Logger } from '@nestjs/common';
import * as library from '../index.js';

const TREE_OF_062B516 = Symbol.for('nestjs-distributed-lock:tree');

let warn: jest.SpyInstance;
beforeEach(() => void (warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation()));
afterEach(() => {
  Reflect.deleteProperty(globalThis, TREE_OF_062B516);
  jest.restoreAllMocks();
});

it('shows a call to a second copy of this version, without a warning', async () => {
  let copy = library;
  jest.isolateModules(() => (copy = jest.requireActual('../index.js')));
  await using locks = await library.createLocks({ strategy: library.memoryLock() });
  expect(copy.LockService).not.toBe(library.LockService);
  expect(await locks.run('stock:1', () => copy.currentLease()?.key)).toBe('stock:1');
  expect(warn).not.toHaveBeenCalled();
});

it('warns of an earlier release in the process, and leaves its objects alone', async () => {
  const theirs = { getStore: jest.fn(), run: jest.fn() };
  Reflect.set(globalThis, TREE_OF_062B516, theirs);
  await using locks = await library.createLocks({ strategy: library.memoryLock() });
  expect(await locks.run('stock:1', () => 'ran')).toBe('ran');
  expect(warn.mock.calls).toEqual([[expect.stringContaining('two versions')]]);
  expect([theirs.getStore.mock.calls, theirs.run.mock.calls]).toEqual([[], []]);
});

it('shares its calls with the releases 0.2 to 0.4, but not its data sources', async () => {
  const theirs = (name: string): unknown =>
    Reflect.get(globalThis, Symbol.for(`nestjs-distributed-lock:4:${name}`));
  const tree = theirs('tree') as { getStore(): { node: { key: string } } } | undefined;
  await using locks = await library.createLocks({ strategy: library.memoryLock() });
  expect(await locks.run('stock:1', () => tree?.getStore().node.key)).toBe('stock:1');
  expect(theirs('data-sources')).toBeUndefined();
});
