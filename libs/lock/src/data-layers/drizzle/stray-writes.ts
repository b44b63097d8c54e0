/**
 * Warns of a **stray write**: one that a transactional call sends to its own database, but outside its transaction. It comes from a
 * second client, or from a statement whose pool Drizzle 1.0 has hidden in a closure before the start. No query is changed.
 *
 * A statement that joins is executed by the gate. So any other statement that is executed inside the call is a suspect.
 */
import { isRead, statementsOf } from '../../sql/statements.js';
import { PREPARING, SENDING, type Prepared } from '../clients/drizzle.js';
import { layersOfCalls } from '../injected/injected-layer.js';
import {
  databaseOf,
  isPool,
  type Config,
  type OpenStatement,
  type Session,
  type Work,
} from './private-members.js';

interface Watched {
  readonly session: Session;
  warn(warning: string): void;
}

const watchedByLayer = new WeakMap<object, Watched>();
const patchedClasses = new WeakSet<object>();

/** Per dialect. A client shares its dialect with the sessions of its transactions, which don't show the pool. */
const pools = new WeakMap<object, object>();

/** A statement's property for the session that has prepared it. A `WeakMap` would slow down every query. */
const ORIGIN = Symbol('session');

type Statement = OpenStatement & { [ORIGIN]?: Session };

let isExcused = false;

/** Call it before `patchQueries`, whose patch of the same class must come first for a statement that joins. */
export function watchStrayWrites(layer: object, watched: Watched): void {
  watchedByLayer.set(layer, watched);
  const { session } = watched;
  const ofSessions = session.constructor.prototype as Session;
  const ofStatements = Object.getPrototypeOf(session.prepareQuery({ sql: '', params: [] })) as Prepared;
  if (!patchedClasses.has(ofSessions)) noteOrigins(ofSessions);
  if (!patchedClasses.has(ofStatements)) checkStatements(ofStatements);
  patchedClasses.add(ofSessions).add(ofStatements);
}

/** For a query that `outsideLocks()` has returned. Drizzle executes it where it is awaited, which is inside the call again. */
export function excuse(query: Partial<Prepared>): void {
  const { execute } = query;
  if (execute === undefined) return;
  query.execute = function (this: unknown, ...args) {
    isExcused = true;
    try {
      return execute.apply(this, args);
    } finally {
      isExcused = false;
    }
  };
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
    if (layersOfCalls().length > 0 && isPool(this.client)) pools.set(this.dialect, this.client);
    return transaction.apply(this, args) as Promise<T>;
  };
}

function checkStatements(ofStatements: Prepared): void {
  for (const method of SENDING.filter((each) => each in ofStatements)) {
    const native = ofStatements[method];
    ofStatements[method] = function (this: Statement, ...args) {
      for (const layer of isExcused ? [] : layersOfCalls()) {
        const watched = watchedByLayer.get(layer);
        if (watched !== undefined && isStrayWrite(this, watched.session)) watched.warn(STRAY_WRITE);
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

function isStrayWrite(statement: Statement, own: Session): boolean {
  const pool = poolOf(statement, own);
  if (pool === undefined || !isPool(pool)) return false;
  const database = databaseOf(pool);
  if (pool !== own.client && (database === undefined || database !== databaseOf(own.client))) return false;
  const { sql } = statement.query;
  if (isRead(sql)) return false;
  return statementsOf(sql, sql.includes('`') ? 'mysql' : 'postgres').some(
    (each) => !isRead(each) && !NO_WRITE.test(each),
  );
}

/** How the statements begin that only read, or control a transaction or cursor. A function that a SELECT calls may write unnoticed. */
const NO_WRITE =
  /^[\s(]*(?:select|begin|start|set|reset|savepoint|release|commit|rollback|declare|fetch|close)\b/i;

const STRAY_WRITE =
  "A call with transaction: true has written to its database outside its transaction, so a rollback won't undo that write. The write " +
  'came from a second Drizzle client, or from a statement that Drizzle 1.0 prepared before the start. Use the injected client, and ' +
  'prepare statements on first use. If the write must outlive a rollback, send it with outsideLocks().';
