import timers from 'node:timers';

/** The timeouts of clients, in milliseconds. Each is too long to expire by itself, and no other timer has its length. */
export const LIMITS = { query_timeout: 3_600_001, perQuery: 3_600_002, prismaTransaction: 3_600_003 };

/** Lets a test decide when a client's timeout expires. By the clock, a short one would also fail healthy queries on a busy machine. */
export class Timeouts {
  private readonly running = new Map<NodeJS.Timeout, { limit: number; expire: () => void }>();
  private readonly restores: (() => void)[] = [];

  constructor() {
    // `mysql2` uses the module, and the others the globals.
    for (const owner of [globalThis, timers]) {
      const { setTimeout: set, clearTimeout: clear } = owner;
      const setNoted = (callback: (...args: unknown[]) => void, delay?: number, ...args: unknown[]) => {
        const timer = set(callback, delay, ...args);
        const limit = Number(delay);
        if (Object.values(LIMITS).includes(limit))
          this.running.set(timer.unref(), { limit, expire: () => callback(...args) });
        return timer;
      };
      const clearNoted = (timer: NodeJS.Timeout) => (this.running.delete(timer), clear(timer));
      Object.assign(owner, { setTimeout: Object.assign(setNoted, set), clearTimeout: clearNoted });
      this.restores.push(() => Object.assign(owner, { setTimeout: set, clearTimeout: clear }));
    }
  }

  /** Lets the oldest running timeout of this length expire. Returns whether there was one. */
  expire(limit: number): boolean {
    const [timer, timeOut] = [...this.running].find(([, each]) => each.limit === limit) ?? [];
    clearTimeout(timer);
    timeOut?.expire();
    return timeOut !== undefined;
  }

  /** Call it after an application has stopped, so that none of its timeouts is taken for one of the next. */
  clear(): void {
    for (const timer of this.running.keys()) clearTimeout(timer);
  }

  restore(): void {
    for (const restore of this.restores) restore();
  }
}
