import type { Grant } from './grant.js';
import type { Caller } from './lock-core.types.js';

const NONE: readonly Grant[] = [];

/**
 * Grants that are in use, and need nothing before a certain time. The core looks at its other grants after every input. With
 * 5,000 readers in one process, that would block the event loop for longer than their leases.
 */
export class RestingGrants {
  /** No grant needs anything before that time. */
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

  /** Returns whether the grant was resting. */
  delete({ token }: Grant): boolean {
    this.byCall.delete(this.byToken.get(token)?.call);
    const wasResting = this.byToken.delete(token);
    if (this.size === 0) this.wakeAt = Infinity;
    return wasResting;
  }

  /** Removes the grants whose time has come. That is seldom, because leases of one length are renewed together. */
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
