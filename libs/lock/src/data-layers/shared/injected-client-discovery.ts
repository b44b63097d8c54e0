/**
 * Finds the injected clients of an application, and fails the startup if one of them can't be protected.
 *
 * With `field`, a service may create its client as late as `onModuleInit`, or replace it later. The library looks for a new client after
 * all `onModuleInit` hooks, and at each call with `transaction: true`. Until then, it doesn't see that client's transactions.
 */
import type { InjectionToken } from '@nestjs/common';
import { ModulesContainer } from '@nestjs/core';
import { attempt, ownValue } from '../../utils/provider-proxies.js';
import type { DataLayer } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { StrategyContext } from '../../contracts/lock-strategy.js';
import {
  LockTransactions,
  type LockTransactionsFactory,
  type TransactionRequest,
} from '../../contracts/lock-transactions.js';
import { Logger } from '../../utils/logger.js';
import { missingMembersText } from '../../utils/private-members.js';
import type { Settings } from '../../contracts/options/text-settings.js';
import { asTableError } from '../../contracts/internal/table-errors.js';
import type { DatabaseUser } from '../../sql/database-detection.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import { FencedLayer } from '../../transactions/layers/fenced-layer.js';
import { sourceOfOrm } from '../../transactions/layers/layer-observer.js';
import { waitTimeOf } from '../../transactions/layers/layer-transactions.js';
import { HOST_PACKAGE, isTransactionHost } from '../cls/private-members.js';
import {
  labelOf,
  clientsByNameOf,
  type ClientsByName,
  type InjectedClient,
  type InjectedClientOptions,
} from './client-options.js';
import type { InjectedLayer } from './injected-client-layer.js';

/**
 * Describes one kind of injected client: Prisma or Drizzle. `Root` is the type of the original client, without extensions such as Prisma's
 * `$extends()`.
 */
export interface ClientKind<Root extends object, Tx extends object> {
  readonly name: string;
  readonly user: DatabaseUser;
  /** Returns the one object behind a client and all its extended forms. Undefined if the value is no real client, such as a mock. */
  rootOf(value: unknown): Root | undefined;
  /**
   * The names of methods, such as `$transaction`, of which every client of this kind has one. If they are set, the startup fails when a
   * provider is such a client but isn't named in the options. That client's writes would run outside a locked call's transaction.
   */
  readonly methodsOfClients?: readonly string[];
  /** Lists the private members that the data layer needs, and that the installed version of the client lacks. */
  missingOf(root: Root, client: unknown): readonly string[];
  /** Returns the error to throw if the data layer doesn't support the client's database or driver. */
  refusalOf(root: Root): LockConfigurationError | undefined;
  /** Creates the data layer, which patches the client. It is called once for a client and all its extended forms. */
  layerOf(root: Root, client: unknown, nest: StrategyContext): DataLayer<Tx>;
}

/** Nest's record of a provider. */
interface Provided {
  readonly token: InjectionToken;
  readonly metatype: { readonly prototype: unknown } | null;
  readonly instance: unknown;
}

/**
 * The common implementation of `prismaTransactions()` and `drizzleTransactions()`.
 *
 * @throws {LockConfigurationError} the token or an option is invalid.
 */
export function injectedTransactions<Root extends object, Tx extends object>(
  kind: ClientKind<Root, Tx>,
  token: InjectionToken,
  settings: Settings<InjectedClientOptions>,
): LockTransactionsFactory {
  const waitTime = waitTimeOf(kind.user, settings, { field: true, onBegin: true, dataSources: true });
  const places = clientsByNameOf(kind.user, token, settings);
  return (nest) => new InjectedTransactions(kind, places, waitTime, nest);
}

class InjectedTransactions<Root extends object, Tx extends object> extends LockTransactions {
  private readonly providers = new Map<InjectedClient, object>();
  /**
   * For each data source: its latest client, and the data layer that runs that client's transactions. `layer` is undefined only in a test,
   * if the client's database is unsupported.
   */
  private readonly found = new Map<
    string | undefined,
    { readonly root: Root; readonly layer: FencedLayer | undefined }
  >();
  private isInTest = false;

  constructor(
    private readonly kind: ClientKind<Root, Tx>,
    private readonly places: ClientsByName,
    private readonly waitTime: number,
    private readonly nest: StrategyContext,
  ) {
    super();
  }

  override allowTestClients(): void {
    this.isInTest = true;
  }

  override wrapClients(used: Iterable<string | undefined> = []): void {
    for (const name of used) this.placeOf(name);
    for (const [name, place] of this.places) {
      this.refuseSecondClient(place);
      this.layerOf(name);
    }
    this.refuseOtherClients();
  }

  override async connect(dataSource?: string): Promise<void> {
    await this.layerOf(dataSource)?.checkTable();
  }

  override run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    return this.layerOf(request.dataSource)?.run(request, work) ?? work();
  }

  override isOnMysql(): boolean {
    return this.found.values().some(({ layer }) => layer?.isOnMysql);
  }

  override isActive(dataSource?: string): boolean {
    return this.found.get(dataSource)?.layer?.isActive ?? false;
  }

  override async close(): Promise<void> {
    await Promise.all([...this.found.values()].map(async ({ layer }) => layer?.close()));
  }

  /**
   * Returns the data layer of a data source's current client. It reads the provider's field every time, because a service may replace its
   * client, and the new client's queries must run in the transactions of locked calls, too.
   */
  private layerOf(name: string | undefined): FencedLayer | undefined {
    const place = this.placeOf(name);
    const provider = this.providerOf(place);
    const client = clientOf(provider, place);
    const root = this.kind.rootOf(client);
    if (root === undefined) return this.refuseUnlessMock(place, provider);
    const known = this.found.get(name);
    // Reuses the existing data layer unless the provider has a new client. A `tx` is not a new client: inside a transaction, the provider's
    // getter may return the `tx` in place of the client.
    if (known !== undefined && (known.root === root || handleRegistry.get(root) !== undefined))
      return known.layer;
    const layer = this.wrap(root, client, place);
    void known?.layer?.close();
    this.found.set(name, { root, layer });
    return layer;
  }

  private wrap(root: Root, client: unknown, place: InjectedClient): FencedLayer | undefined {
    const { kind } = this;
    const refusal = kind.refusalOf(root);
    if (refusal !== undefined) {
      if (!this.isInTest) throw refusal;
      new Logger('DistributedLock').warn(
        `In this test, locked methods run without a transaction on ${labelOf(place)}, so a failed method keeps its writes. ${refusal.message}`,
      );
      return undefined;
    }
    const missing = kind.missingOf(root, client);
    if (missing.length > 0)
      throw new LockConfigurationError(
        missingMembersText(kind.name, missing, `So ${kind.user} can't make its queries join a transaction.`),
      );
    this.refuseTransactionHost(root, place);
    const source = sourceOfOrm(root, () => kind.layerOf(root, client, this.nest));
    const layer = source.layer as InjectedLayer<object>;
    const { onBegin } = place;
    const prepare =
      onBegin && (async (handle: object): Promise<unknown> => await onBegin(layer.txOf(handle)));
    return new FencedLayer(source, layer, this.waitTime, kind.user, prepare);
  }

  private placeOf(name: string | undefined): InjectedClient {
    const place = this.places.get(name);
    if (place !== undefined) return place;
    throw new LockConfigurationError(
      `A lock has transaction: '${name}', but ${this.kind.user} has no client of this name. ` +
        `Add its injection token to the options: { dataSources: { ${name}: … } }.`,
    );
  }

  private providerOf(place: InjectedClient): object {
    const { token } = place;
    try {
      return this.providers.getOrInsertComputed(place, () => this.nest.get<object>(token));
    } catch (cause) {
      throw new LockConfigurationError(
        `${this.kind.user} can't get the provider ${labelOf({ token })}. Pass the token by which your services inject the client, and ` +
          'import its module. The provider must have the default scope, and is ready from onModuleInit on.',
        { cause },
      );
    }
  }

  private refuseUnlessMock(place: InjectedClient, provider: object): undefined {
    const { kind } = this;
    const field = [provider, Object.getPrototypeOf(provider) ?? {}]
      .flatMap((each) => Object.getOwnPropertyNames(each))
      .find((name) => kind.rootOf(fieldOf(provider, name)) !== undefined);
    if (this.isInTest && (field === undefined || (place.field !== undefined && place.field in provider)))
      return undefined;
    const remedy =
      field === undefined
        ? "If the provider has its client in a field, name that field: { field: 'client' }. Make the client in onModuleInit at the " +
          'latest. In a test with a mocked client, use replaceLocks() or LockTestingModule.'
        : `Name the field that has the client: { field: '${field}' }.`;
    // The provider has no client yet, but an `onModuleInit` hook may still create one. `asTableError` marks the error so that the startup
    // check is repeated after those hooks, as it is for a missing lock table.
    throw asTableError(
      new LockConfigurationError(
        `${kind.user} needs a client of ${kind.name}, but ${labelOf(place)} is none. ${remedy}`,
      ),
    );
  }

  /**
   * Throws if several modules provide a client under the same token. Nest creates one instance per module that lists a provider, so the
   * services of the other modules would write outside the locked call's transaction.
   */
  private refuseSecondClient(place: InjectedClient): void {
    const modulesByRoot = new Map<Root, string>();
    for (const { providers, metatype } of this.nest.get<ModulesContainer>(ModulesContainer).values()) {
      const root = this.kind.rootOf(clientOf(providers.get(place.token)?.instance as object, place));
      if (root !== undefined) modulesByRoot.set(root, metatype.name);
    }
    if (modulesByRoot.size < 2) return;
    const isClass = typeof place.token === 'function';
    const token = typeof place.token === 'string' ? `'${place.token}'` : labelOf({ token: place.token });
    throw new LockConfigurationError(
      `${this.kind.user} has found several clients for ${labelOf(place)}, because each of these modules provides its own: ` +
        `${[...modulesByRoot.values()].join(', ')}. Only one client can join a transaction. Remove the provider from these modules, ` +
        'and import this module in AppModule:\n\n@Global()\n' +
        `@Module({ providers: [${isClass ? token : `{ provide: ${token}, … }`}], exports: [${token}] })\nexport class DatabaseModule {}`,
    );
  }

  /**
   * Throws if a provider is a client that the options don't name, because a rollback would not undo that client's writes. It also checks
   * each provider's fields that have the name given in the option `field`.
   */
  private refuseOtherClients(): void {
    const { kind } = this;
    const { methodsOfClients: methods } = kind;
    const found = [...this.found.values()];
    if (methods === undefined || found.every(({ layer }) => layer === undefined)) return;
    const names = new Set<string>();
    for (const { token, instance } of this.allProviders()) {
      for (const { field } of [{ field: undefined }, ...this.places.values()]) {
        const root = attempt(() => {
          // Only a plain field is read, because a getter of the application may have side effects.
          const value = field === undefined ? instance : ownValue(instance as object, field);
          return methods.some((method) => method in Object(value)) ? kind.rootOf(value) : undefined;
        });
        if (root === undefined || found.some((each) => each.root === root)) continue;
        // The error below tells the user to list the other client in `dataSources`. That is impossible for a client of an unsupported
        // database, so such a client is not reported.
        if (kind.refusalOf(root) !== undefined) continue;
        names.add(labelOf({ token, field }));
      }
    }
    if (names.size === 0) return;
    throw new LockConfigurationError(
      `${kind.user} has found other clients of ${kind.name} among the providers: ${[...names].join(', ')}. A call with transaction: true ` +
        "sends their queries outside its transaction, so a rollback won't undo their writes. Inject " +
        `${labelOf(this.placeOf(undefined))} instead of making a new client. If such a client has another database, or ` +
        'its writes must outlive a rollback, name it in dataSources.',
    );
  }

  private allProviders(): readonly Provided[] {
    const modules = this.nest.get<ModulesContainer>(ModulesContainer).values();
    return [...modules].flatMap(({ providers }) => [...providers.values()]);
  }

  private refuseTransactionHost(root: Root, place: InjectedClient): void {
    const { kind } = this;
    const hasHost = this.allProviders().some(
      ({ metatype, instance }) =>
        isTransactionHost(metatype?.prototype) && kind.rootOf(fieldOf(instance as object, 'tx')) === root,
    );
    if (!hasHost) return;
    throw new LockConfigurationError(
      `${kind.user} can't share ${labelOf(place)} with ${HOST_PACKAGE}, because the writes of Propagation.RequiresNew and ` +
        'withoutTransaction() would be rolled back with a locked call. Use clsTransactions() instead, or remove that plugin.',
    );
  }
}

function clientOf(provider: object, { field }: InjectedClient): unknown {
  return field === undefined ? provider : fieldOf(provider, field);
}

/** Reads a field of a provider. Returns undefined if the field's getter throws, as it may before the client has been created. */
function fieldOf(provider: object, field: string): unknown {
  return attempt((): unknown => Reflect.get(provider, field));
}
