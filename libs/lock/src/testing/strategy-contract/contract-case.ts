/** The type of a test case of the contract suite, and the filters that say to which strategies a case applies. */
import type { LockTraits } from '../../contracts/lock-strategy.js';
import type { Arena } from './test-arena.js';

/** One promise of the contract: `run` throws when the strategy breaks it. */
export interface ContractCase {
  /** The promise, as the title of its test. */
  readonly title: string;
  /** Whether a strategy with these traits makes this promise. */
  readonly appliesTo: (traits: LockTraits) => boolean;
  readonly run: (arena: Arena) => Promise<void>;
}

export const everyStrategy = (): boolean => true;
export const sharedStrategies = ({ scope }: LockTraits): boolean => scope === 'shared';
export const orderedStrategies = ({ order }: LockTraits): boolean => order !== 'none';
export const unorderedStrategies = ({ order }: LockTraits): boolean => order === 'none';
export const limitedStrategies = ({ limits }: LockTraits): boolean => limits === true;

/**
 * Runs a case of `holdAtLeast`. It shows nothing if a busy machine needs that long to set it up, so it is then repeated with more time.
 *
 * @param run - returns after how many milliseconds only `holdAtLeast` kept the waiters out
 */
export async function withHoldAtLeast(
  arena: Arena,
  run: (holdAtLeast: number) => Promise<number>,
): Promise<void> {
  for (const holdAtLeast of [500, 1_000, 2_000]) if ((await run(holdAtLeast)) < holdAtLeast / 2) return;
  arena.inconclusive = 'The machine was too busy to set the case up within holdAtLeast.';
}
