/** The three faults after which a test does what a page advises. For PostgreSQL through `pg`, with any strategy that fences. */
import { outsideLocks, type LockService } from 'nestjs-distributed-lock';
import { Client } from 'pg';
import { StatementProxy } from '../support/statement-proxy';

/** After the first two, the call has stored nothing. After the last, it fails although its writes are stored. */
export const FAULTS = ['a busy lock', 'a lost lock', 'a lost answer to the COMMIT'] as const;

export type Fault = (typeof FAULTS)[number];

export interface Victim {
  /** Of the application that makes the call. */
  readonly locks: LockService;
  readonly key: string;
  /** A statement of the locked method. The lock is lost just before it, or the next COMMIT loses its answer. */
  readonly write: RegExp;
}

/**
 * Give the application `url` as its database, and `defaults: { waitTime: 0 }` so that a busy lock fails at once.
 *
 *     const error = await badDay.provoke(fault, { locks, key: 'order:1', write: /UPDATE shop_order/ }, () => billing.pay(1));
 */
export class BadDay {
  static async open(databaseUrl: string): Promise<BadDay> {
    return new BadDay(await StatementProxy.open(databaseUrl));
  }

  private constructor(private readonly proxy: StatementProxy) {}

  get url(): string {
    return this.proxy.url;
  }

  /** Runs `call` with the fault, and resolves to its error or its result. A busy lock lasts for all of it, the others strike once. */
  async provoke(fault: Fault, { locks, key, write }: Victim, call: () => Promise<unknown>): Promise<unknown> {
    const settle = () => call().catch((error: unknown) => error);
    if (fault === 'a busy lock') {
      const lease = await locks.acquire(key, { waitTime: '1m' });
      return settle().finally(() => lease.release());
    }
    let hasStruck = false;
    const restore = beforeFirst(write, async () => {
      if (fault === 'a lost lock') hasStruck = await outsideLocks(() => locks.forceRelease(key));
      else {
        this.proxy.cause('lose the reply', /\bCOMMIT\b/i);
        hasStruck = true;
      }
    });
    const end = await settle().finally(restore);
    if (!hasStruck || this.proxy.pending > 0) throw new Error(`The call never met ${fault}.`, { cause: end });
    return end;
  }

  /** Close the application first. */
  close(): Promise<void> {
    return this.proxy.close();
  }
}

/** Holds the first statement that matches back until `work` has ended. Returns what undoes that. */
function beforeFirst(statement: RegExp, work: () => Promise<void>): () => void {
  const { query } = Client.prototype;
  const restore = () => void (Client.prototype.query = query);
  Client.prototype.query = function (this: Client, ...args: [string | { text?: string }]) {
    const send = (): unknown => Reflect.apply(query, this, args);
    if (!statement.test(typeof args[0] === 'string' ? args[0] : String(args[0].text))) return send();
    restore();
    return work().then(send);
  } as typeof query;
  return restore;
}
