/** The gate for clients that have an object per transaction and savepoint, their **handle**: Prisma, Drizzle, Knex and Kysely. */
import type { NestedTransaction, QueryGate, Statement } from '../contracts/database-client.js';
import { currentFrame, runAt, type Frame } from '../core/tree/frames.js';
import { hasCode } from '../sql/failures.js';
import { IN_FAILED_TRANSACTION } from '../sql/postgres/postgres.js';
import { levelOf, runCarried } from './carriers.js';
import type { Level } from './level.js';
import { textOf, type GatedLink, type QueueingGate } from './query-gate.js';
import { savepointByClient, type SavepointMaker } from './savepoint.js';

/** A client's object for a transaction or savepoint. Only the client's own file knows more of it. */
export type Handle = object;

export interface HandleLink extends GatedLink<Handle> {
  readonly gate: QueueingGate<Handle>;
  /** The handle of the transaction itself. */
  readonly rootHandle: Handle;
  /** See `KnownClient.sendsAfterEnd`. */
  readonly sendsAfterEnd: boolean;
}

/** The place of statements that have their turn already: those of the library, and those that begin and end a savepoint. */
interface OwnFrame extends Frame {
  readonly isOwn: true;
  readonly savepoint: Level | undefined;
}

export function runAsOwn<T>(work: () => T, savepoint?: Level): T {
  const frame: OwnFrame = { outer: undefined, node: { kind: 'step', isOver: true }, isOwn: true, savepoint };
  return runAt(frame, work);
}

export function ownFrame(): OwnFrame | undefined {
  const frame = currentFrame();
  return frame !== undefined && 'isOwn' in frame ? (frame as OwnFrame) : undefined;
}

/** The nearest level with a handle of its own, from this one outwards in the database. Undefined stands for the transaction itself. */
function levelWithHandle(level: Level | undefined): Level | undefined {
  let found = level;
  while (found !== undefined && found.handle === undefined) found = found.host;
  return found;
}

/** The handle of the level that has the connection. */
export function newestHandleOf({ transaction, rootHandle }: HandleLink): Handle {
  return levelWithHandle(transaction.newestLevel)?.handle ?? rootHandle;
}

/** Makes a savepoint by the client's own nested transaction, on the newest handle. */
export function savepointOn(
  link: HandleLink,
  begin: NestedTransaction<Handle, unknown>['begin'],
): SavepointMaker {
  return (level) => {
    const nest = (callback: () => Promise<unknown>): PromiseLike<unknown> =>
      begin(newestHandleOf(link), (inner) => {
        level.handle ??= inner;
        return callback();
      });
    const noteEarlyEnd = (): void => {
      level.flaw ??= link.transaction.misuse(
        'a nested transaction was ended by hand. Let its method return or throw',
      );
    };
    return savepointByClient((callback) => runAsOwn(() => nest(callback), level), noteEarlyEnd);
  };
}

/** Per handle: ends when its manual savepoint does, if that was begun without a lock. */
const openManuals = new WeakMap<Handle, Promise<unknown>>();

/**
 * The gate of one handle. That of a savepoint puts its queries there, from whichever callback they come. That of the transaction goes
 * by the async context.
 */
export class HandleGate implements QueryGate<Handle> {
  constructor(
    private readonly link: HandleLink,
    private readonly savepoint?: Level,
  ) {}

  query<T>(
    statement: Statement,
    inside: (sql: string, newest?: Handle) => Promise<T>,
    outside: (readOnly?: Handle) => Promise<T>,
  ): Promise<T> {
    const { link } = this;
    const { transaction } = link;
    const own = ownFrame();
    const ending = own?.savepoint;
    if (ending !== undefined)
      return inside(textOf(statement)).catch((error: unknown) => this.failSavepoint(ending, error));
    if (own !== undefined || this.isClientsEnd(statement)) return inside(textOf(statement));
    const { level } = this;
    const send = (sql: string): Promise<T> =>
      inside(sql, transaction.isUnderLock ? newestHandleOf(link) : undefined);
    const late = (readOnly?: Handle): Promise<T> =>
      this.leavesToClient(level) ? inside(textOf(statement)) : outside(readOnly);
    return this.run(() => link.gate.query(statement, send, late, level));
  }

  admit(sql: string): Promise<string> {
    const { transaction, gate } = this.link;
    // A stream can't be made read-only.
    if (transaction.refusesWrites(this.level)) return Promise.reject(transaction.refusal());
    return this.run(() => gate.admit(sql));
  }

  refuseIfEnding(sql: string): void {
    this.link.gate.refuseIfEnding(sql);
  }

  ofNewHandle(): HandleGate {
    const level = ownFrame()?.savepoint;
    return level === undefined ? this : new HandleGate(this.link, level);
  }

  nested<T>(nested: NestedTransaction<Handle, T>): Promise<T> {
    const { link } = this;
    const { transaction } = link;
    const { tx, begin, work, outside, isManual = false } = nested;
    const ofAdapter = ownFrame()?.savepoint;
    if (ofAdapter !== undefined) return this.nestedOfAdapter(nested, ofAdapter);
    const byClient = async (): Promise<T> => (await begin(tx, (inner) => work(inner, this))) as T;
    // Knex makes it wait for that savepoint. Meanwhile, it must not have the connection.
    const manual = openManuals.get(tx);
    if (manual !== undefined) return manual.then(() => this.nested(nested));
    if (isManual && !transaction.hasLocks && transaction.isOpen)
      return this.manualWithoutLock(tx, byClient());
    const { level: around } = this;
    return this.run(() =>
      transaction.inSavepoint(
        (level) => work(level.handle ?? tx, new HandleGate(link, level)),
        () => (this.leavesToClient(around) ? byClient() : outside()),
        { isManual, make: this.makerOf(nested) },
      ),
    );
  }

  /** Without a lock, a manual savepoint is the client's own: it takes in all that the transaction sends meanwhile. */
  private manualWithoutLock<T>(tx: Handle, running: Promise<T>): Promise<T> {
    const forget = (): boolean => openManuals.delete(tx);
    openManuals.set(tx, running.then(forget, forget));
    return running;
  }

  /** The adapter of `@nestjs-cls/transactional` asks the client for the savepoint of a level that has begun already. */
  private async nestedOfAdapter<T>(nested: NestedTransaction<Handle, T>, level: Level): Promise<T> {
    const withLevel = (inner: Handle): Promise<T> => {
      level.handle = inner;
      return nested.work(inner, new HandleGate(this.link, level));
    };
    return (await nested.begin(this.outerHandle(nested.tx, level), withLevel)) as T;
  }

  private makerOf({ tx, begin }: NestedTransaction<Handle, unknown>): SavepointMaker {
    return (level) =>
      savepointOn(this.link, (_newest, callback) => begin(this.outerHandle(tx, level), callback))(level);
  }

  /** The handle on which a savepoint is begun. Clients name their savepoints by depth, so it must be the newest, whichever was asked. */
  private outerHandle(asked: Handle, level: Level): Handle {
    const outer = levelWithHandle(level.host);
    return outer === this.savepoint ? asked : (outer?.handle ?? this.link.rootHandle);
  }

  private get level(): Level {
    return levelOf({ transaction: this.link.transaction, savepoint: this.savepoint });
  }

  private run<T>(work: () => T): T {
    const { savepoint, link } = this;
    return savepoint === undefined ? work() : runCarried({ transaction: link.transaction, savepoint }, work);
  }

  /** Whether late work gets the client's own answer. Not where that would send it on a connection that others may have. */
  private leavesToClient(level: Level): boolean {
    const { transaction, sendsAfterEnd } = this.link;
    return !transaction.hasRules(level) && !(sendsAfterEnd && transaction.hasEnded);
  }

  /** The clients send their own COMMIT and ROLLBACK as queries, but never from inside a transactional call. */
  private isClientsEnd(statement: Statement): boolean {
    const isEnd = typeof statement === 'string' && /^(?:commit|rollback);?$/i.test(statement);
    return isEnd && this.link.transaction.frame?.joinsAllQueries !== true;
  }

  /**
   * A statement of a savepoint has failed, so the savepoint may be gone, and its writes can't be undone any more. Exceptions: PostgreSQL
   * only awaits a rollback, or the client has ended the savepoint already.
   */
  private failSavepoint({ flaw }: Level, error: unknown): never {
    if (flaw === undefined && !hasCode(error, IN_FAILED_TRANSACTION))
      this.link.transaction.fail(error as Error);
    throw error;
  }
}
