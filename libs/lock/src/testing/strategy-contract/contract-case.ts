/** The type of a test case of the contract suite, and the filters that say to which strategies a case applies. */
import type { LockTraits } from '../../contracts/lock-strategy.js';
import type { Arena } from './test-arena.js';

/** One test of a guarantee that lock strategies must keep. `run` throws if the strategy breaks the guarantee. */
export interface ContractCase {
  /** The title of the test, which states the guarantee. */
  readonly title: string;
  /** Whether the test applies to a strategy with these traits. */
  readonly appliesTo: (traits: LockTraits) => boolean;
  readonly run: (arena: Arena) => Promise<void>;
}

export const everyStrategy = (): boolean => true;
export const sharedStrategies = ({ scope }: LockTraits): boolean => scope === 'shared';
export const orderedStrategies = ({ order }: LockTraits): boolean => order !== 'none';
export const unorderedStrategies = ({ order }: LockTraits): boolean => order === 'none';
export const limitedStrategies = ({ limits }: LockTraits): boolean => limits === true;

/**
 * Runs a test of the option `holdAtLeast`, which keeps a lock for a minimum time.
 *
 * If the test's setup takes half of that time or more, as on a busy machine, the test proves nothing. It is then repeated with a longer
 * `holdAtLeast`. After three such tries, it is reported as not run.
 *
 * @param run - the test. It resolves to the milliseconds that its setup took, up to the moment when only `holdAtLeast` still kept the lock.
 */
export async function withHoldAtLeast(
  arena: Arena,
  run: (holdAtLeast: number) => Promise<number>,
): Promise<void> {
  for (const holdAtLeast of [500, 1_000, 2_000]) if ((await run(holdAtLeast)) < holdAtLeast / 2) return;
  arena.inconclusive = 'The machine was too busy to set the case up within holdAtLeast.';
}
