import type { LockStrategyFactory } from '../contracts/lock-strategy.js';
import type { Settings } from '../contracts/settings.js';
import { memoryLock, type MemoryLockOptions } from '../stores/memory/index.js';
import { without, withShutdownTimeout } from './options.js';

export const OLD_MEMORY_OPTIONS = ['shutdownTimeout'];

/** `memoryLock()` with an old option. */
export function oldMemoryLock(settings: Settings<MemoryLockOptions>): LockStrategyFactory {
  return withShutdownTimeout('memoryLock', settings, memoryLock(without(settings, OLD_MEMORY_OPTIONS)));
}
