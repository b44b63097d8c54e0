/**
 * Warns of a **stray write**: one that a transactional call sends to its own database, but outside its transaction. It comes from a
 * second client, or from a statement whose pool Drizzle 1.0 has hidden in a closure before the start. No query is changed.
 *
 * A statement that joins is executed by the gate. So any other statement that is executed inside the call is a suspect.
 */
import { isRead } from '../../sql/statements.js';
import { PREPARING, type Prepared } from '../clients/drizzle.js';
import { layersOfCalls } from '../injected/injected-layer.js';
import { databaseOf, isPool, type OpenStatement, type Session } from './private-members.js';

interface Watched {
  readonly session: Session;
  warn(warning: string): void;
}

const watchedByLayer = new WeakMap<object, Watched>();
const patchedClasses = new WeakSet<object>();

/** Per statement that was prepared inside a call, and per dialect. A client shares its dialect with its transactions, which hide the pool. */
const pools = new WeakMap<object, object | undefined>();

let isExcused = false;

/** Call it before `patchQueries`, whose patch of the same class must come first for a statement that joins. */
export function watchStrayWrites(layer: object, watched: Watched): void {
  watchedByLayer.set(layer, watched);
  const { session } = watched;
  const ofSessions = session.constructor.prototype as Session;
  const ofStatements = Object.getPrototypeOf(session.prepareQuery({ sql: '', params: [] })) as Prepared;
  if (!patchedClasses.has(ofSessions)) notePools(ofSessions);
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

function notePools(ofSessions: Session): void {
  for (const name of [...PREPARING, 'transaction'].filter((each) => each in ofSessions) as 'prepareQuery'[]) {
    const native = ofSessions[name];
    ofSessions[name] = function (...args) {
      if (layersOfCalls().length === 0) return native.apply(this, args);
      if (isPool(this.client)) pools.set(this.dialect, this.client);
      const result = native.apply(this, args);
      pools.set(result, pools.get(this.dialect));
      return result;
    };
  }
}

function checkStatements(ofStatements: Prepared): void {
  const { execute } = ofStatements;
  ofStatements.execute = function (this: OpenStatement, ...args) {
    for (const layer of isExcused ? [] : layersOfCalls()) {
      const watched = watchedByLayer.get(layer);
      if (watched !== undefined && isStrayWrite(this, watched.session)) watched.warn(STRAY_WRITE);
    }
    return execute.apply(this, args);
  };
}

function isStrayWrite(statement: OpenStatement, own: Session): boolean {
  // Only its logger shows where an early statement of Drizzle 1.0 comes from.
  const early = statement.logger === own.logger ? own.client : undefined;
  const pool = pools.get(statement) ?? (statement as Partial<OpenStatement>).client ?? early;
  if (pool === undefined || !isPool(pool)) return false;
  const database = databaseOf(pool);
  if (pool !== own.client && (database === undefined || database !== databaseOf(own.client))) return false;
  const { sql } = statement.query;
  return !isRead(sql) && !OF_TRANSACTION.test(sql);
}

/** How Drizzle's own statements for a transaction begin. */
const OF_TRANSACTION = /^(?:begin|start|set|savepoint|release|commit|rollback)\b/;

const STRAY_WRITE =
  "A call with transaction: true has written to its database outside its transaction, so a rollback won't undo that write. The write " +
  'came from a second Drizzle client, or from a statement that Drizzle 1.0 prepared before the start. Use the injected client, and ' +
  'prepare statements on first use. If the write must outlive a rollback, send it with outsideLocks().';
