/**
 * How many connections `typeormLock()` uses without `maxConnections`: all but two of the pool, and at least half.
 *
 * Code that needs two connections at once may find none then, while the calls wait for that code: for their own `outsideLocks()`, or
 * for a row that a route has locked. With half of the pool it would have gone on, and a seat can't be taken back. So if the pool stands
 * still, it opens connections beyond its size, in place of those that the calls above half have taken. They are closed afterwards.
 */
import { clearInterval, setInterval } from 'node:timers';
import { startInEmptyContext } from '../../../core/calls/batches/empty-context.js';
import { connectionsOf, nextRequestOf, poolSizeInOptions, poolSizeOf, serveBeyondSize } from '../pools.js';
import type { SeatLimit } from './connection-gate.js';
import type { LockDatabase } from './lock-database.js';
import { WaitLimit } from './wait-limit.js';

const LOOK_MS = 100;
const STANDSTILL_MS = 1_000;

/** For how long calls keep to half after a standstill. */
const CAUTION_MS = 600_000;

export class DefaultSeats implements SeatLimit {
  private used = 0;
  private stoodStillAt = -Infinity;
  private timer: NodeJS.Timeout | undefined;

  constructor(private readonly database: () => LockDatabase) {}

  get max(): number {
    const { pool } = this.database().record;
    const isCautious = pool.hasOutsideWork || performance.now() < this.stoodStillAt + CAUTION_MS;
    return isCautious ? this.half : Math.max(this.half, this.poolSize - 2);
  }

  noteUsed(used: number): void {
    this.used = used;
    if (this.timer === undefined && used > this.half) startInEmptyContext(() => this.watch());
  }

  /** If the options suggest a larger pool than there is, the application may rely on that many holders at once. */
  private get poolSize(): number {
    const { dataSource } = this.database().record;
    return Math.max(poolSizeOf(dataSource), poolSizeInOptions(dataSource) || 0);
  }

  private get half(): number {
    return Math.max(1, Math.floor(this.poolSize / 2));
  }

  /** Counts its looks instead of reading the clock, so that a pause of the process is no standstill. */
  private watch(): void {
    const { record, checkouts, dataSource: source } = this.database();
    let last: object | undefined;
    let [stillFor, isClosing] = [0, false];
    this.timer = setInterval(() => {
      const { dataSource } = record;
      const [next, extra] = [nextRequestOf(dataSource), this.used - this.half];
      const beyond = connectionsOf(dataSource) - (poolSizeOf(dataSource) || Infinity);
      stillFor = next !== undefined && next === last ? stillFor + LOOK_MS : 0;
      last = next;
      // Such a call has taken one connection, and its work may have taken a second.
      if (stillFor >= (beyond > 0 ? LOOK_MS : STANDSTILL_MS) && beyond >= 0 && beyond < 2 * extra) {
        this.stoodStillAt = performance.now();
        record.warnOnce(STOOD_STILL);
        serveBeyondSize(dataSource);
      } else if (extra <= 0 && !(beyond > 0 && source.isInitialized)) {
        this.timer = void clearInterval(this.timer);
      } else if (extra <= 0 && !isClosing) {
        isClosing = true;
        void checkouts
          .forQuestion(new WaitLimit())
          .then((connection) => connection.destroy('its pool was above its size'))
          .catch(() => undefined)
          .finally(() => (isClosing = false));
      }
    }, LOOK_MS).unref();
  }
}

const STOOD_STILL =
  'The pool has given out no connection for a second, while calls of typeormLock() had more than half of it. It has opened a few more ' +
  'for a moment, and the calls keep to half for ten minutes. To prevent that, enlarge the pool, or set maxConnections.';
