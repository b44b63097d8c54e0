/** What the guards learn of a statement: from its client, and from the database if its text doesn't show whether it writes. */
import type { Statement } from '../../contracts/data-layer.js';
import { askFunctionsIfAllowed, mayCall } from '../../sql/functions.js';
import { namesIn, type SqlFamily } from '../../sql/statements.js';
import { runAsOwn } from '../state/statement-context.js';
import type { Transaction } from '../state/transaction.js';
import { effectOf } from '../../sql/statement-effects.js';

/** Sends a statement of the library as it is, and resolves to an answer that `rowsOf` can read. */
export type Ask = (sql: string) => Promise<unknown>;

/** What a client tells the guards of one statement. */
export interface SentStatement {
  readonly statement: Statement;
  /** Undefined for a database whose SQL the library doesn't know. */
  readonly family: SqlFamily | undefined;
  /** On the statement's connection, if it has one yet. */
  readonly ask?: Ask | undefined;
  /** The open transaction that the application has begun on that connection. */
  readonly own?: OwnTransaction | undefined;
  /** The transaction of a transactional call, if it runs in one. */
  readonly joined?: Transaction | undefined;
  /** Whether it comes from the client of a data layer, or from a copy of that. It gets `LayerSource.client`. */
  isOf?(client: object): boolean;
}

export interface OwnTransaction {
  /** By `performance.now()`, if that is before the begin of its {@link transaction}. */
  readonly begunAt?: number;
  /** Undefined while it can keep no lock. */
  readonly transaction?: Transaction | undefined;
  /** Whether another library reports it too, as a transaction of its own. */
  readonly isClaimed?: boolean;
  /** How a locked method gets into it, in the words of its client. */
  readonly cure: string;
  /** Why it must not be committed, also without a {@link transaction}. */
  deferredError?: Error | undefined;
}

/** A guard's answer. It is a promise only if the database must be asked. */
export type Refusal = Error | Promise<Error | undefined> | undefined;

export function unlessRefused<T>(refusal: Refusal, send: () => Promise<T>): Promise<T> {
  if (refusal === undefined) return send();
  return Promise.resolve(refusal).then((error) => (error === undefined ? send() : Promise.reject(error)));
}

export const SURE_WRITE = '';

/** {@link SURE_WRITE}, or the names in a statement that writes only if one of them is such a function. Undefined if it doesn't write. */
export function writeOf({
  statement,
  family,
}: Pick<SentStatement, 'statement' | 'family'>): string | undefined {
  const effect = effectOf(statement, family);
  if (effect === 'rows') return SURE_WRITE;
  return effect === 'maybe' && family !== undefined ? namesIn(statement as string, family) : undefined;
}

/** Resolves to a test for the answers of {@link writeOf}. If the database doesn't list its functions, each may write. */
export async function askWhichWrite({
  family,
  ask,
}: Pick<SentStatement, 'family' | 'ask'>): Promise<(write: string) => boolean> {
  const functions = family && ask && (await runAsOwn(() => askFunctionsIfAllowed(family, ask)));
  return (write) => write === SURE_WRITE || functions === undefined || mayCall(write, functions);
}
