import type { Grant } from './grant.js';
import type { Caller } from './lock-core.types.js';

const NONE: readonly Grant[] = [];

/**
 * Sets aside the leases (grants) of a lock with many holders, until each needs a renewal or ends. `LockCore` loops over its other leases
 * after every event. With 5,000 readers in one process, looping over all of them would block the event loop for longer than the leases
 * last.
 */
export class RestingGrants {
  /** The earliest time at which one of the leases that are set aside here needs a renewal, or ends. */
  wakeAt = Infinity;
  private readonly byToken = new Map<string, Rest>();
  private readonly byCall = new Map<Caller | undefined, Grant>();

  get size(): number {
    return this.byToken.size;
  }

  get all(): readonly Grant[] {
    return Array.from(this.byToken.values(), ({ grant }) => grant);
  }

  withToken(token: string): Grant | undefined {
    return this.byToken.get(token)?.grant;
  }

  heldBy(call: Caller): Grant | undefined {
    return this.byCall.get(call);
  }

  add(grant: Grant, until: number): void {
    const call = grant.holder?.call;
    this.byToken.set(grant.token, { grant, call, until });
    if (call !== undefined) this.byCall.set(call, grant);
    this.wakeAt = Math.min(this.wakeAt, until);
  }

  /** Removes a lease from this collection of leases that need no renewal yet. Returns whether the lease was in it. */
  delete({ token }: Grant): boolean {
    this.byCall.delete(this.byToken.get(token)?.call);
    const wasResting = this.byToken.delete(token);
    if (this.size === 0) this.wakeAt = Infinity;
    return wasResting;
  }

  /**
   * Removes and returns the leases that now need a renewal, or have ended. The loop over all leases runs seldom, because leases of the same
   * length are renewed together.
   */
  takeDue(now: number): readonly Grant[] {
    if (now < this.wakeAt) return NONE;
    const due: Grant[] = [];
    this.wakeAt = Infinity;
    for (const { grant, until } of this.byToken.values()) {
      if (until <= now) due.push(grant);
      else this.wakeAt = Math.min(this.wakeAt, until);
    }
    for (const grant of due) this.delete(grant);
    return due;
  }
}

interface Rest {
  readonly grant: Grant;
  readonly call: Caller | undefined;
  readonly until: number;
}
