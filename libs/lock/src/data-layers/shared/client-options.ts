/**
 * Declares and validates the options that `prismaTransactions()` and `drizzleTransactions()` share. Above all, they say which providers
 * hold the application's database clients.
 */
import type { InjectionToken } from '@nestjs/common';
import { checkKnownOptions } from '../../contracts/options/unknown-option-check.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { parseSettings } from '../../contracts/options/text-settings.js';
import type { DataLayerOptions } from '../../transactions/layers/layer-transactions.js';

/**
 * The options of `prismaTransactions()` and `drizzleTransactions()`.
 *
 * @publicApi
 */
export interface InjectedClientOptions<Tx = unknown> extends DataLayerOptions {
  /** The field or getter in which the provider has its client: `'db'` for `this.drizzle.db`. By default, the provider is the client. */
  readonly field?: string;
  /**
   * Runs in each transaction that the library begins on this client. Set the tenant or the database role here. It runs after the fencing
   * token is written and before the method, in the caller's async context.
   *
   * - If it throws, the method doesn't run, and the caller gets that error.
   * - If it sets a role, nested locked calls need that role to have SELECT, INSERT and UPDATE on `distributed_lock`.
   * - If it only sets a tenant, it also runs for each nested call.
   */
  onBegin?(this: void, tx: Tx): unknown;
  /** More clients, by name. With `{ reports: ReportsService }`, a method can have `transaction: 'reports'`. */
  readonly dataSources?: Readonly<Record<string, InjectionToken | InjectedClient<Tx>>>;
}

/**
 * Tells the library where to find a Prisma or Drizzle client: the injection token of its provider, and optionally the provider's field.
 *
 * @publicApi
 */
export interface InjectedClient<Tx = unknown> {
  readonly token: InjectionToken;
  /** See {@link InjectedClientOptions.field}. */
  readonly field?: string;
  /** See {@link InjectedClientOptions.onBegin}. This client doesn't get the `onBegin` of the default client. */
  onBegin?(this: void, tx: Tx): unknown;
}

/** Where the application has each of its clients, by the name of the data source. The key of the default client is `undefined`. */
export type ClientsByName = ReadonlyMap<string | undefined, InjectedClient>;

/**
 * Checks the options of `prismaTransactions()` or `drizzleTransactions()`, and lists the clients that they name.
 *
 * @throws {LockConfigurationError} a token, a field or the name of a data source is invalid.
 */
export function clientsByNameOf(
  user: string,
  token: InjectionToken,
  { field, onBegin, dataSources = {} }: Omit<InjectedClientOptions, 'waitTime'>,
): ClientsByName {
  const places = new Map<string | undefined, InjectedClient>([
    [undefined, checked(user, { token, field, onBegin })],
  ]);
  if (typeof dataSources !== 'object' || dataSources === null || Array.isArray(dataSources))
    throw new LockConfigurationError(
      `${user}: dataSources must be an object such as { reports: ReportsService }.`,
    );
  for (const [name, given] of Object.entries(dataSources)) {
    const where = `${user}, dataSources.${name}`;
    if (typeof parseSettings<{ name: boolean }>({ name }, { name: 'boolean' }).name !== 'string')
      throw new LockConfigurationError(
        `${where}: transaction: '${name}' would count as a switch. Choose another name.`,
      );
    const place = typeof given === 'object' && given !== null ? given : { token: given };
    places.set(name, checked(where, place));
    checkKnownOptions(where, place, { token: true, field: true, onBegin: true }, '');
  }
  return places;
}

function checked(where: string, place: InjectedClient): InjectedClient {
  const { token, field, onBegin } = place;
  if (!['function', 'string', 'symbol'].includes(typeof token)) {
    throw new LockConfigurationError(
      `${where} takes the injection token of the client, which is a class, a string or a symbol, but got a value of type ${typeof token}.` +
        (token === undefined ? ' If you have passed one, look for a circular import.' : ''),
    );
  }
  if (onBegin !== undefined && typeof onBegin !== 'function')
    throw new LockConfigurationError(`${where}: onBegin must be a function, such as (tx) => setTenant(tx).`);
  if (field === undefined || (typeof field === 'string' && field !== '')) return place;
  throw new LockConfigurationError(`${where}: field must be the name of a property, such as 'client'.`);
}

/** The name of a client in messages, such as `DrizzleService.db`. */
export function labelOf({ token, field }: InjectedClient): string {
  const name = typeof token === 'function' ? token.name : String(token);
  return field === undefined ? name : `${name}.${field}`;
}
