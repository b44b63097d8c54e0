import type { LockChoice } from '../launcher/launch-settings.js';

/** One line of the demo: a strategy, the number of web servers, and the expected result. */
export interface WebCase {
  readonly strategy: LockChoice;
  readonly servers: number;
  /** `exact`: all items are sold, and no more. `oversold`: without a shared lock it must go wrong, or the scene proves nothing. */
  readonly expected: 'exact' | 'oversold';
  /** Whether buyers are served in the order they came. */
  readonly inOrder: boolean;
  /** Whether waiting buyers share one run. */
  readonly batch?: boolean;
}

export interface BatchCase {
  readonly strategy: LockChoice;
  /** How often two servers run the job for one tick. */
  readonly runsPerTick: 1 | 2;
  /** Whether the job's record outlives the servers. */
  readonly keepsRecord?: boolean;
}

/** The strategies that several servers can share. Each is in every scene. */
const SHARED_STRATEGIES: readonly LockChoice[] = ['redis', 'quorum', 'sql', 'typeorm'];

export const WEB_CASES: readonly WebCase[] = [
  { strategy: 'none', servers: 1, expected: 'oversold', inOrder: false },
  { strategy: 'none', servers: 2, expected: 'oversold', inOrder: false },
  { strategy: 'memory', servers: 1, expected: 'exact', inOrder: true },
  { strategy: 'memory', servers: 2, expected: 'oversold', inOrder: false },
  ...SHARED_STRATEGIES.map(
    (strategy) => ({ strategy, servers: 2, expected: 'exact', inOrder: strategy !== 'quorum' }) as const,
  ),
  { strategy: 'redis', servers: 2, expected: 'exact', inOrder: true, batch: true },
  { strategy: 'sql', servers: 2, expected: 'exact', inOrder: true, batch: true },
];

export const BATCH_CASES: readonly BatchCase[] = [
  { strategy: 'none', runsPerTick: 2 },
  { strategy: 'memory', runsPerTick: 2 },
  ...SHARED_STRATEGIES.map(
    (strategy) =>
      ({ strategy, runsPerTick: 1, keepsRecord: strategy === 'redis' || strategy === 'sql' }) as const,
  ),
];
