import { Logger } from '@nestjs/common';
import { LockOrderCheck } from './lock-order.js';

it('remembers at most 1,000 pairs of resources', () => {
  const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  const order = new LockOrderCheck();
  for (let id = 1; id <= 1_001; id += 1) order.note(`user-${id}`, 'stock', 'Shop.sell');
  for (const id of [1_001, 1_000]) order.note('stock', `user-${id}`, 'Shop.refill');
  expect(warn.mock.calls).toEqual([[expect.stringContaining('"stock" and "user-1000"')]]);
  warn.mockRestore();
});
