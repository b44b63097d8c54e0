import type { Mutant } from './mutants';

const REDIS = 'libs/lock/src/stores/redis';

/** Faults that only long work, or many keys, would show. */
export const LEASE_MUTANTS: readonly Mutant[] = [
  {
    name: 'long work: stretches a lease with each confirmation',
    edits: [
      { file: `${REDIS}/redis-call.ts`, find: 'isConfirmation(this.signal, duration)', replace: 'false' },
    ],
    caughtBy: {
      file: 'test/calls/confirmed-leases.spec.ts',
      within: 'redisLock',
      title: 'neither stretches nor shortens an extension',
      because: /toBeLessThan/,
    },
  },
  {
    name: 'long work: confirms a lease by the late reply to an earlier renewal',
    edits: [{ file: `${REDIS}/core/grant.ts`, find: 'sentAt < this.extendedAt', replace: 'false' }],
    caughtBy: {
      file: `${REDIS}/core/lock-core.spec.ts`,
      title: 'confirms no extension by the late reply',
      because: /a is extended/,
    },
  },
  {
    name: 'long work: keeps every ended call with holdAtLeast in memory',
    edits: [
      { file: `${REDIS}/core/lock-core.ts`, find: 'if (isLeftToRedis) this.endGrant(grant);', replace: '' },
    ],
    caughtBy: {
      file: `${REDIS}/core/lock-core.spec.ts`,
      title: 'leaves a long holdAtLeast to Redis with many keys and limit 1',
      because: /:59000:/,
    },
  },
];
