/* Part of the main entry. */
import type { LockStrategyFactory } from '../contracts/lock-strategy.js';
import { hasOldOption } from '../contracts/old-members.js';
import type { Settings } from '../contracts/settings.js';
import { OLD_MEMORY_OPTIONS, oldMemoryLock } from '../deprecated/memory.js';
import { memoryLock as currentMemoryLock, type MemoryLockOptions } from '../stores/memory/index.js';

/**
 * A lock in the memory of one application, without a store. Calls get it in order of arrival. It holds in one process only:
 * two processes, or two applications in one process, don't exclude each other.
 *
 * @throws {LockConfigurationError} an option is unknown or has a wrong value.
 *
 * @publicApi
 */
export function memoryLock(settings?: Settings<MemoryLockOptions>): LockStrategyFactory;
/** The same, but numbers and switches must not be strings. It is last because `Parameters<…>` reads the last signature. */
export function memoryLock(options?: MemoryLockOptions): LockStrategyFactory;
export function memoryLock(settings: Settings<MemoryLockOptions> = {}): LockStrategyFactory {
  return hasOldOption(settings, OLD_MEMORY_OPTIONS) ? oldMemoryLock(settings) : currentMemoryLock(settings);
}
