/**
 * Finds the stray writes of Drizzle: see `../../transactions/guards/stray-writes.ts`. They come from the client itself beside `txHost.tx`, or
 * from a statement whose pool Drizzle 1.0 has hidden in a closure before the start.
 *
 * A write through a second client is often meant to outlive a rollback, as that of a log. So it is left alone.
 */
import type { LayerSource } from '../../transactions/layers/layer-source.js';
import { PREPARING, SENDING, type Prepared } from './client.js';
import { linksToJoin, noteClient, refusalOf } from '../../transactions/guards/stray-writes.js';
import { isPool, type Config, type OpenStatement, type Session, type Work } from './private-members.js';

const sessionsBySource = new WeakMap<LayerSource, Session>();
const patchedClasses = new WeakSet<object>();

/** Per dialect. A client shares its dialect with the sessions of its transactions, which don't show the pool. */
const pools = new WeakMap<object, object>();

/** A statement's property for the session that has prepared it. A `WeakMap` would slow down every query. */
const ORIGIN = Symbol('session');

type Statement = OpenStatement & { [ORIGIN]?: Session };

/** Call it before `patchQueries`, whose patch of the same class must come first for a statement that joins. */
export function watchStrayWrites(source: LayerSource, session: Session): void {
  sessionsBySource.set(source, session);
  noteClient(source, session.client);
  const ofSessions = session.constructor.prototype as Session;
  const ofStatements = Object.getPrototypeOf(session.prepareQuery({ sql: '', params: [] })) as Prepared;
  if (!patchedClasses.has(ofSessions)) noteOrigins(ofSessions);
  if (!patchedClasses.has(ofStatements)) checkStatements(ofStatements);
  patchedClasses.add(ofSessions).add(ofStatements);
}

function noteOrigins(ofSessions: Session): void {
  for (const name of PREPARING.filter((each) => each in ofSessions) as 'prepareQuery'[]) {
    const native = ofSessions[name];
    ofSessions[name] = function (...args) {
      const statement = native.apply(this, args) as Statement;
      statement[ORIGIN] = this;
      return statement;
    };
  }
  const { transaction } = ofSessions;
  ofSessions.transaction = function <T>(this: Session, ...args: [Work<T>, Config?]): Promise<T> {
    if (linksToJoin().length > 0 && isPool(this.client)) pools.set(this.dialect, this.client);
    return transaction.apply(this, args) as Promise<T>;
  };
}

function checkStatements(ofStatements: Prepared): void {
  for (const method of SENDING.filter((each) => each in ofStatements)) {
    const native = ofStatements[method];
    ofStatements[method] = function (this: Statement, ...args) {
      for (const link of linksToJoin()) {
        const own = sessionsBySource.get(link.source);
        if (own === undefined || poolOf(this, own) !== own.client || !isOfClient(this, own)) continue;
        const refusal = isPool(own.client) ? refusalOf(link, this.query.sql) : undefined;
        if (refusal !== undefined) return Promise.reject(refusal);
      }
      return native.apply(this, args);
    };
  }
}

function poolOf(statement: Statement, own: Session): object | undefined {
  const session = statement[ORIGIN];
  if (session !== undefined) return isPool(session.client) ? session.client : pools.get(session.dialect);
  // It is older than the patch. In Drizzle 1.0, only its logger shows where it comes from.
  const { client, logger } = statement as Partial<Statement>;
  return client ?? (logger === own.logger ? own.client : undefined);
}

/** Two clients may share a pool. */
function isOfClient({ [ORIGIN]: session, logger }: Statement, own: Session): boolean {
  return session === undefined ? logger === own.logger : session.dialect === own.dialect;
}
