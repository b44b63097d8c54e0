import type { Mutant } from './mutants';

const REDIS = 'libs/lock/src/stores/redis';
const CORE = `${REDIS}/core/lock-core.ts`;
const YOUNG = 'test/fault/young-redis.guard.spec.ts';
const PROMOTED = {
  file: 'test/fault/replicas.guard.spec.ts',
  title: 'has lost its lock before a promoted replica grants it, though its process keeps asking',
  because: /Expected: 0\nReceived: \d/,
};

/** Faults that only a restart or a failover of Redis would show. */
export const REDIS_MUTANTS: readonly Mutant[] = [
  {
    name: 'restart: a new process takes a young Redis for an old one',
    edits: [
      {
        file: `${REDIS}/core/restart-watch.ts`,
        find: "this.afterRestart === 'young' && isFirst",
        replace: 'false',
      },
    ],
    caughtBy: {
      file: YOUNG,
      title: 'keeps locks closed for ten seconds, if Redis was down at its start',
      because: /toBeGreaterThanOrEqual/,
    },
  },
  {
    name: 'restart: the start does not wait for a young Redis',
    edits: [
      { file: `${REDIS}/redis-lock.strategy.ts`, find: 'this.settings.waitsAtStart', replace: 'false' },
    ],
    caughtBy: {
      file: YOUNG,
      title: 'leaves a held lock to its holder, and gets every free one at once',
      because: /toBeGreaterThanOrEqual/,
    },
  },
  {
    name: 'replicas: counts a renewal that no replica has',
    edits: [{ file: CORE, find: 'if (!this.needsReplicas(grant, now))', replace: 'if (true)' }],
    caughtBy: PROMOTED,
  },
  {
    name: 'replicas: counts an unconfirmed lease that a refusal reports',
    edits: [{ file: CORE, find: 'this.needsReplicas(known, now) ?', replace: 'false ?' }],
    caughtBy: PROMOTED,
  },
];
