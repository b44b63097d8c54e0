import { setTimeout } from 'node:timers';
import { Logger } from '@nestjs/common';

/** A transactional call, while it has a connection of its own. */
export interface ConnectedCall {
  readonly pool: PoolWatch;
  isOver: boolean;
  hasOutsideWork: boolean;
  /** Frees its place in the pool. Set while only its end hooks keep the connection. */
  giveUp?: (() => unknown) | undefined;
}

/**
 * Explains the two ways in which locks use up a pool:
 *
 * - Open transactions wait for a lock, and each keeps its connection. When they have all connections, the holder gets none for its
 *   queries, and no waiter ever gets the lock.
 * - Transactional calls have all connections, and each awaits work that needs another one.
 */
export class PoolWatch {
  /** The most connections that the pool opens. Undefined if its client doesn't say. */
  size: number | undefined;
  private readonly transactions = new Set<object>();
  /** When they last may have filled the pool, by `performance.now()`. */
  private filledAt = -Infinity;

  private readonly calls = new Map<object, ConnectedCall>();
  /** When a call last began, ended or started work outside, by `performance.now()`. */
  private movedAt = 0;
  private warnedAt = -Infinity;
  private timer: NodeJS.Timeout | undefined;

  get isFullOfCalls(): boolean {
    return this.calls.size >= (this.size || Infinity);
  }

  beginCall(transaction: object): ConnectedCall {
    const call: ConnectedCall = { pool: this, isOver: false, hasOutsideWork: false };
    this.calls.set(transaction, call);
    this.noteMove();
    return call;
  }

  /** Returns undefined for a transaction that no running call has begun. */
  noteOutsideWork(transaction: object): ConnectedCall | undefined {
    const call = this.calls.get(transaction);
    if (call === undefined) return undefined;
    call.hasOutsideWork = true;
    this.noteMove();
    return call;
  }

  endCall(transaction: object): void {
    const call = this.calls.get(transaction);
    if (call === undefined) return;
    call.isOver = true;
    call.giveUp = undefined;
    this.calls.delete(transaction);
    this.noteMove();
  }

  private noteMove(): void {
    this.movedAt = performance.now();
    if (this.timer === undefined) this.lookForHang();
  }

  private lookForHang(): void {
    this.timer = undefined;
    if (!this.mayHang) return;
    const now = performance.now();
    const left = Math.max(this.movedAt + HANG_MS, this.warnedAt + WARNING_INTERVAL_MS) - now;
    if (left > 0) return void (this.timer = setTimeout(() => this.lookForHang(), left).unref());
    this.warnedAt = now;
    new Logger('DistributedLock').warn(
      `Transactional calls have ${this.calls.size} of the pool's ${this.size ? `${this.size} ` : ''}connections, and none has ended for ` +
        `${Math.round((now - this.movedAt) / 1_000)} s. If they await a query in outsideLocks() and the pool is full, they wait for ever. ` +
        "Start that work with afterCommit(), don't await it, or give it a pool of its own: see rule 3 in docs/five-rules.md.",
    );
  }

  /** The size may be unknown, and other code may keep some of the connections. */
  private get mayHang(): boolean {
    const { calls, isFullOfCalls } = this;
    if (isFullOfCalls && calls.size > 1) return true;
    if (!isFullOfCalls && calls.size < Math.max(2, (this.size ?? 0) / 2)) return false;
    for (const { hasOutsideWork } of calls.values()) if (!hasOutsideWork) return false;
    return true;
  }

  /** Returns false if the transaction is counted already. */
  add(transaction: object): boolean {
    return this.transactions.size < this.transactions.add(transaction).size;
  }

  delete(transaction: object): void {
    this.check();
    this.transactions.delete(transaction);
  }

  /** The cause and remedy of a wait that began at this time, if they may have filled the pool since. */
  adviceSince(time: number): string | undefined {
    this.check();
    if (this.filledAt < time) return undefined;
    const cause =
      this.size === undefined
        ? 'Several transactions kept their connections while they waited for locks. If they filled the pool, the holder got'
        : `Transactions with locks or waits for locks had all ${this.size} connections of the pool, so the holder may have got`;
    return `${cause} none for its queries. Take the lock before the transaction, or enlarge the pool.`;
  }

  private check(): void {
    if (this.transactions.size >= (this.size ?? 2)) this.filledAt = performance.now();
  }
}

const HANG_MS = 10_000;

const WARNING_INTERVAL_MS = 600_000;
