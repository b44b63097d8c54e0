/** The option `transactions` of `LockModule` for data layers: the public factory, and the class that picks the layer of each call. */
import type { DataLayer } from '../../contracts/data-layer.js';
import { checkKnownOptions } from '../../contracts/options/unknown-option-check.js';
import { checkDuration } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { StrategyContext } from '../../contracts/lock-strategy.js';
import {
  LockTransactions,
  type LockTransactionsFactory,
  type TransactionRequest,
} from '../../contracts/lock-transactions.js';
import { parseSettings, type Settings } from '../../contracts/options/text-settings.js';
import { missingUnitWarnings, logOptionWarnings } from '../../contracts/options/option-warnings.js';
import type { DatabaseUser } from '../../sql/database-detection.js';
import { FencedLayer } from './fenced-layer.js';
import { DEFAULT_WAIT_TIME_MS } from './layer-link.js';
import { sourceOf } from './layer-observer.js';
import type { LayerSource } from './layer-source.js';

/**
 * The options of `dataLayerTransactions()` and similar factories, such as `mikroOrmTransactions()`. These factories make `transaction:
 * true` work with an ORM or database client.
 *
 * @publicApi
 */
export interface DataLayerOptions {
  /**
   * Milliseconds that a call waits for a connection, and for the open transaction of an earlier holder that lost the lock.
   *
   * @defaultValue 15000
   */
  readonly waitTime?: number;
}

/**
 * `transaction: true` for any ORM or database client. It begins a transaction, writes the lock's fencing token into it, runs the
 * method, commits, and then releases the lock. Needs the table `distributed_lock` in PostgreSQL, MariaDB or MySQL.
 *
 * @param layerOf - makes the layer, once per data source. Its name is that of `transaction: 'reports'`, and undefined for
 *   `transaction: true`. It must throw for a name that it doesn't know.
 * @throws {LockConfigurationError} an option is unknown, or has a value that can't work.
 *
 * @publicApi
 */
export function dataLayerTransactions<Tx extends object>(
  layerOf: (nest: StrategyContext, dataSource: string | undefined) => DataLayer<Tx>,
  settings: Settings<DataLayerOptions> = {},
): LockTransactionsFactory {
  const user = 'dataLayerTransactions()';
  if (typeof layerOf !== 'function') {
    throw new LockConfigurationError(
      `${user} takes a function that makes the layer, such as (nest) => nest.get(Database).layer, but got a value of type ${typeof layerOf}.`,
    );
  }
  const waitTime = waitTimeOf(user, settings);
  return (nest) => new LayerTransactions(user, waitTime, (name) => sourceOf(checkLayer(layerOf(nest, name))));
}

/**
 * Validates the options of a factory such as `dataLayerTransactions()`, and returns its `waitTime` in milliseconds.
 *
 * @throws {LockConfigurationError} an option is unknown, or has a value that can't work.
 */
export function waitTimeOf(
  user: DatabaseUser,
  settings: Settings<DataLayerOptions>,
  others: object = {},
): number {
  const where = user.replace('()', '');
  const options = parseSettings<DataLayerOptions>(settings, { waitTime: 'duration' });
  checkKnownOptions(where, options, { waitTime: true, ...others }, '');
  const { waitTime = DEFAULT_WAIT_TIME_MS } = options;
  checkDuration(where, 'waitTime', waitTime, { least: 1 });
  logOptionWarnings(missingUnitWarnings(where, settings));
  return Math.ceil(waitTime);
}

function checkLayer<Tx extends object>(layer: DataLayer<Tx>): DataLayer {
  const has = (name: keyof DataLayer): boolean =>
    typeof (layer as DataLayer<Tx> | undefined)?.[name] === 'function';
  const ofWatch = has('watch') ? (['current', 'route'] as const) : [];
  const missing = (['transaction', 'query', 'enter', 'leave', ...ofWatch] as const).filter(
    (name) => !has(name),
  );
  if (missing.length === 0) return layer as unknown as DataLayer;
  throw new LockConfigurationError(
    `dataLayerTransactions() got a layer without ${missing.join(', ')}. Its function must return the layer itself, not a promise. ` +
      'docs/guides/own-data-layer.md has an example.',
  );
}

/**
 * Runs the transactions of locked calls for an ORM other than TypeORM. It passes each call to the ORM adapter of the call's data source.
 */
export class LayerTransactions extends LockTransactions {
  private readonly layers = new Map<string | undefined, FencedLayer>();

  /**
   * Sets up `transaction: true` for the data sources of one application.
   *
   * @param find - returns the library's state for the named data source, and throws if the application has no such data source
   * @param lookUp - only checks that the data source exists: it throws as `find` does, but doesn't patch the ORM. It is absent for a custom
   *   data layer, whose data source may be missing at startup and work later.
   */
  constructor(
    private readonly user: DatabaseUser,
    private readonly waitTime: number,
    private readonly find: (dataSource: string | undefined) => LayerSource,
    private readonly lookUp?: (dataSource: string | undefined) => unknown,
  ) {
    super();
    try {
      // Creates the layer of the default data source at once, so that the library intercepts its queries from the start. That matters for a
      // transaction which the application begins, and a locked call joins later.
      this.layerOf(undefined);
    } catch {
      // The application has no usable default data source. That is ignored here, because only calls that request a transaction on that data
      // source need it. Such a call gets the error when it runs.
    }
  }

  override connect(dataSource?: string): Promise<void> {
    return this.layerOf(dataSource).checkTable();
  }

  override run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    return this.layerOf(request.dataSource).run(request, work);
  }

  override async close(): Promise<void> {
    await Promise.all([...this.layers.values()].map((layer) => layer.close()));
  }

  override whyMissing(dataSource?: string): string | undefined {
    try {
      this.lookUp?.(dataSource);
      return undefined;
    } catch (error) {
      const { message } = error as Error;
      return message.includes(this.user) ? message : `${this.user} has no data source. ${message}`;
    }
  }

  override isOnMysql(): boolean {
    return this.layers.values().some((layer) => layer.isOnMysql);
  }

  override isActive(dataSource?: string): boolean {
    return this.layers.get(dataSource)?.isActive ?? false;
  }

  private layerOf(dataSource: string | undefined): FencedLayer {
    let fenced = this.layers.get(dataSource);
    if (fenced === undefined) {
      const source = this.find(dataSource);
      fenced = new FencedLayer(source, source.layer as DataLayer, this.waitTime, this.user);
      this.layers.set(dataSource, fenced);
    }
    return fenced;
  }
}
