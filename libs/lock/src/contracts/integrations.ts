import { LockConfigurationError } from './lock-error.js';
import type { StrategyContext } from './lock-strategy.js';

/**
 * Which other packages `LockModule` patches or listens to, so that a lock inside one of their transactions lasts until that ends.
 * `docs/integrations.md` says what each patch does, and what is lost without it.
 *
 * @publicApi
 */
export interface LockIntegrations {
  /**
   * TypeORM. `typeormLock()` and `typeormTransactions()` need it.
   *
   * @defaultValue true
   */
  readonly typeorm?: boolean;
  /**
   * `@nestjs-cls/transactional`. `clsTransactions()` needs it.
   *
   * @defaultValue true
   */
  readonly cls?: boolean;
  /**
   * MikroORM, which gets a subscriber. `mikroOrmTransactions()` needs it.
   *
   * @defaultValue true
   */
  readonly mikroOrm?: boolean;
  /**
   * Sequelize, which gets a hook. `sequelizeTransactions()` needs it.
   *
   * @defaultValue true
   */
  readonly sequelize?: boolean;
}

/** The injection token of an application's {@link LockIntegrations}. */
export const INTEGRATIONS = Symbol.for('nestjs-distributed-lock:integrations');

/** @throws {LockConfigurationError} the application has switched off a patch that `user` needs. */
export function assertIntegration(nest: StrategyContext, name: keyof LockIntegrations, user: string): void {
  if (integrationsOf(nest)?.[name] !== false) return;
  const error = new LockConfigurationError(
    `${user} needs its patches, but LockModule has integrations: { ${name}: false }. Remove one of the two. ` +
      'docs/integrations.md says what is patched.',
  );
  refusals.add(error);
  throw error;
}

const refusals = new WeakSet<object>();

/** Whether an error is that of {@link assertIntegration}. */
export function isSwitchedOff(error: unknown): boolean {
  return error instanceof Error && refusals.has(error);
}

/** A context that a test has made may know no such provider. */
function integrationsOf(nest: StrategyContext): LockIntegrations | undefined {
  try {
    return nest.get<LockIntegrations | undefined>(INTEGRATIONS);
  } catch {
    return undefined;
  }
}
