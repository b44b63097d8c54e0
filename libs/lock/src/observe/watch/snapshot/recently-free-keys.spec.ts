import { ContendedKey } from '../../../core/diagnostics/call-history.js';
import type { LockEvent } from '../../../contracts/lock-events.js';
import type { LockState } from '../../../contracts/lock-strategy.js';
import { RecentlyFreeKeys } from './recently-free-keys.js';

it('clears only the keys that are free or newly held, without waiters', async () => {
  const store: Record<string, Pick<LockState, 'holders' | 'waiters'>> = {
    free: { holders: [], waiters: [] },
    new: { holders: [{ name: 'a', heldFor: 5 }], waiters: [] },
    old: { holders: [{ name: 'a', heldFor: 40_000 }], waiters: [] },
    ageless: { holders: [{ name: 'a' }], waiters: [] },
    wanted: { holders: [{ name: 'a', heldFor: 5 }], waiters: ['b'] },
  };
  const inspect = async (keys: readonly string[]) =>
    keys.map((key) => ({ key, held: store[key].holders.length > 0, ...store[key] }));
  expect([...(await new RecentlyFreeKeys().findAmong(Object.keys(store), 10, inspect))]).toEqual([
    'free',
    'new',
  ]);
});

it('keeps a refusal open after the release of one of several holders', () => {
  const key = new ContendedKey({ key: 'export', label: 'Exports.run' } as LockEvent);
  key.refused(1, 2);
  key.served(3, false);
  expect(key.openRefusalAt).toBe(2);
  key.served(4, true);
  expect(key.openRefusalAt).toBe(-Infinity);
});
