import { Logger } from '@nestjs/common';
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import type { CallNode } from '../call-tree/frames.js';
import { LockOrderCheck } from './lock-order-warning.js';

const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
let order: LockOrderCheck;

beforeEach(() => {
  warn.mockClear();
  order = new LockOrderCheck();
});
afterAll(() => warn.mockRestore());

function nest(outer: string, key: string): void {
  const node = { kind: 'call', holds: [], isHolding: true, keys: [outer] } as unknown as CallNode;
  order.note({ outer: undefined, node }, {} as LockStrategy, { key, waitTime: 1 }, 'Shop.sell');
}

it('remembers at most 1,000 pairs of resources', () => {
  for (let id = 1; id <= 1_001; id += 1) nest(`user-${id}`, 'stock:1');
  for (const id of [1_001, 1_000]) nest('stock:2', `user-${id}`);
  expect(warn.mock.calls).toEqual([[expect.stringContaining('"stock" and "user-1000"')]]);
});

it('remembers only the latest pairs of keys', () => {
  for (let id = 1; id <= 10_001; id += 1) nest('stock:0', `stock:${id}`);
  nest('stock:1', 'stock:0');
  expect(warn).not.toHaveBeenCalled();
  nest('stock:6000', 'stock:0');
  expect(warn.mock.calls).toEqual([[expect.stringContaining('Two keys of "stock" are')]]);
});
