import { type Environment, EnvironmentError, LOCK_STRATEGIES } from '../../src/config/environment.js';
import { findProgram } from '../databases/find-program.js';

/** The shop's strategies, and `none`, which shows how it oversells without a lock. */
export const LOCK_CHOICES = ['none', ...LOCK_STRATEGIES] as const;
export type LockChoice = (typeof LOCK_CHOICES)[number];

/** A real PostgreSQL, or PGlite. */
const POSTGRES_KINDS = ['server', 'embedded'] as const;

/** The environment variables that the launcher reads. */
export interface LaunchSettings {
  readonly LOCK_STRATEGY?: LockChoice;
  /** Without it the launcher starts a database, whose data is gone when the shop stops. */
  readonly POSTGRES_URL?: string;
  /** What is at POSTGRES_URL, or what the launcher starts. `embedded` if there is neither an address nor a PostgreSQL to start. */
  readonly POSTGRES_KIND: (typeof POSTGRES_KINDS)[number];
}

/** All variables of `npm start`. */
export type LaunchEnvironment = LaunchSettings & Omit<Environment, keyof LaunchSettings>;

/**
 * Reads the launcher's variables. A variable that is set to nothing counts as not set.
 *
 * @throws {EnvironmentError} that lists the wrong ones with the values that they may have.
 */
export function readLaunchSettings(variables: NodeJS.ProcessEnv): LaunchSettings {
  const mistakes: string[] = [];
  const oneOf = <Value extends string>(name: string, values: readonly Value[]): Value | undefined => {
    const given = variables[name];
    const value = values.find((each) => each === given);
    if (given && !value) mistakes.push(`${name} must be one of: ${values.join(', ')}, but it is "${given}"`);
    return value;
  };
  const POSTGRES_URL = variables.POSTGRES_URL || undefined;
  const LOCK_STRATEGY = oneOf('LOCK_STRATEGY', LOCK_CHOICES);
  const POSTGRES_KIND =
    oneOf('POSTGRES_KIND', POSTGRES_KINDS) ??
    (POSTGRES_URL || findProgram('postgres') ? 'server' : 'embedded');
  if (LOCK_STRATEGY === 'typeorm' && POSTGRES_KIND === 'embedded') {
    mistakes.push(
      'LOCK_STRATEGY=typeorm needs a PostgreSQL server, because the embedded database has only one session. ' +
        'Use LOCK_STRATEGY=sql, install PostgreSQL, or set POSTGRES_URL',
    );
  }
  if (mistakes.length > 0) throw new EnvironmentError(mistakes);
  return { LOCK_STRATEGY, POSTGRES_URL, POSTGRES_KIND };
}
