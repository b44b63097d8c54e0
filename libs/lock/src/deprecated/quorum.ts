import { checkDuration } from '../contracts/lock-call-options.js';
import { LockConfigurationError } from '../contracts/lock-error.js';
import type { LockStrategyFactory } from '../contracts/lock-strategy.js';
import type { DeprecatedQuorumOptions } from '../contracts/old-members.js';
import { fromText } from '../contracts/settings.js';
import { quorumLock, type QuorumLockSettings, type QuorumTuning } from '../stores/quorum/quorum-lock.js';
import { without, withShutdownTimeout } from './options.js';

export const OLD_QUORUM_OPTIONS = ['shutdownTimeout', 'retryJitter', 'driftFactor'];

/** `quorumLock()` with an old option. */
export function oldQuorumLock(settings: QuorumLockSettings): LockStrategyFactory {
  const old = fromText<DeprecatedQuorumOptions>(settings, { retryJitter: 'duration', driftFactor: 'number' });
  const factory = quorumLock(without(settings, OLD_QUORUM_OPTIONS), (retryDelay) =>
    tuningOf(old, retryDelay),
  );
  return withShutdownTimeout('quorumLock', settings, factory);
}

/** What the old options change of the quorum's settings. */
function tuningOf(
  { retryJitter, driftFactor }: DeprecatedQuorumOptions,
  retryDelay: number,
): Partial<QuorumTuning> {
  if (retryJitter !== undefined) checkDuration('quorumLock', 'retryJitter', retryJitter, { most: 60_000 });
  if (
    driftFactor !== undefined &&
    !(typeof driftFactor === 'number' && driftFactor >= 0 && driftFactor <= 0.5)
  ) {
    throw new LockConfigurationError(
      `quorumLock: driftFactor must be a number from 0 to 0.5, got ${String(driftFactor)}.`,
    );
  }
  return {
    ...(retryJitter !== undefined && { minPause: retryDelay, maxPause: retryDelay + retryJitter }),
    ...(driftFactor !== undefined && { drift: driftFactor }),
  };
}
