/**
 * Finds the stray writes of Knex, Kysely and Prisma. Drizzle's are found in `./drizzle/watch.ts`.
 *
 * None has a hook that sees the statements of all its copies and transactions. So the method that sends them is wrapped, once per class.
 */
import type { Statement } from '../contracts/data-layer.js';
import { ownerOf } from '../contracts/proxied-providers.js';
import type { LayerSource } from '../transactions/layers/layer-source.js';
import { effectsOf } from './prisma/client.js';
import { rawQueryOf, type Client, type Request } from './prisma/private-members.js';
import { linksToJoin, noteClient, refusalOf } from '../transactions/guards/stray-writes.js';

/** How the objects of one class send a statement. */
interface Sender<Self> {
  /** One such object of a client. */
  sampleOf(client: never): Self;
  readonly method: string;
  statementOf(query: never): Statement;
  /** What the senders of one client share, and no other has. */
  clientOf(self: Self): object;
}

interface Sql {
  readonly sql: string;
}

interface KnexClient {
  readonly logger: object;
}

interface Executor {
  readonly adapter: object;
}

const KNEX: Sender<KnexClient> = {
  sampleOf: (knex: { readonly client: KnexClient }) => knex.client,
  method: 'query',
  statementOf: ([, query]: [unknown, string | Sql]) => (typeof query === 'string' ? query : query.sql),
  // `withUserParams()` copies the options.
  clientOf: ({ logger }) => logger,
};

const KYSELY: Sender<Executor> = {
  sampleOf: (kysely: { getExecutor(): Executor }) => kysely.getExecutor(),
  method: 'executeQuery',
  statementOf: ([{ sql }]: [Sql]) => sql,
  clientOf: ({ adapter }) => adapter,
};

const PRISMA: Sender<Client> = {
  sampleOf: (prisma: Client) => prisma._originalClient,
  method: '_executeRequest',
  statementOf: ([request]: [Request]) =>
    request.model === undefined ? rawQueryOf(request).sql : effectsOf(request.model, request.action),
  clientOf: (self) => self._originalClient,
};

const SENDERS = { Knex: KNEX, Kysely: KYSELY, Prisma: PRISMA };

const patchedClasses = new WeakSet<object>();

export function refuseStrayWrites(source: LayerSource, kind: keyof typeof SENDERS, client: object): void {
  const sender: Sender<object> = SENDERS[kind];
  const sample = sender.sampleOf(client as never);
  noteClient(source, sender.clientOf(sample));
  const owner = ownerOf(Reflect.getPrototypeOf(sample), sender.method);
  if (owner === undefined || patchedClasses.has(owner)) return;
  patchedClasses.add(owner);
  const native = Reflect.get(owner, sender.method) as (...args: unknown[]) => unknown;
  Reflect.set(owner, sender.method, function (this: object, ...args: unknown[]): unknown {
    const link = linksToJoin().find((each) => each.source.client === sender.clientOf(this));
    const refusal = link && refusalOf(link, sender.statementOf(args as never));
    return refusal === undefined ? native.apply(this, args) : Promise.reject(refusal);
  });
}
