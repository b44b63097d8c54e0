import type { LockState } from '../../contracts/lock-strategy.js';
import type { LeaseAnswer, LeaseClaim, LeaseStore, StoredLease } from '../leases/lease-store.js';
import type { Quorum, RedlockLock } from './quorum.js';

/** Leases on a majority of the nodes. They have no token, because the nodes can't agree on a rising number. */
export class QuorumStore implements LeaseStore {
  readonly name = 'Redis quorum';
  /** By owner. The quorum chooses the value in Redis itself, and undoes a take that fails. */
  private readonly locks = new Map<string, RedlockLock>();

  constructor(private readonly quorum: Quorum) {}

  connect(): Promise<void> {
    return this.quorum.connect();
  }

  async take({ key, owner, duration }: LeaseClaim): Promise<LeaseAnswer> {
    try {
      this.locks.set(owner, await this.quorum.acquire(key, duration));
      return { isTaken: true };
    } catch (failure) {
      const { mostAnswered, someAgreed, reason } = await this.quorum.votesOf(failure);
      if (!mostAnswered) throw this.quorum.unavailable(key, reason);
      // The votes may be split between calls that came together, and have all given up by now.
      return { isTaken: false, undecidedFor: someAgreed ? 0 : undefined };
    }
  }

  async renew({ key, owner }: StoredLease, duration: number): Promise<boolean> {
    let lock = this.locks.get(owner);
    if (lock === undefined) return false;
    try {
      lock = await this.quorum.extend(lock, duration);
    } catch (failure) {
      const { mostRefused, reason } = await this.quorum.votesOf(failure);
      if (mostRefused) return false;
      const next = 'Extending failed, and the lock is held until lease.signal aborts.';
      throw this.quorum.unavailable(key, reason, next);
    }
    this.locks.set(owner, lock);
    void this.quorum.repair(lock, duration, () => this.locks.has(owner));
    return true;
  }

  async release({ key, owner }: StoredLease, delay: number): Promise<void> {
    const lock = this.locks.get(owner);
    this.locks.delete(owner);
    try {
      if (lock !== undefined) await this.quorum.release(lock, delay);
    } catch (failure) {
      const { mostAnswered, reason } = await this.quorum.votesOf(failure);
      if (mostAnswered) return;
      throw this.quorum.unavailable(key, reason, 'The release is not confirmed: the lock expires by itself.');
    }
  }

  async inspect(key: string): Promise<LockState> {
    const value = await this.quorum.read(key);
    const holders = value === undefined ? [] : [{ name: `the value ${value}` }];
    return { key, held: value !== undefined, holders, waiters: [] };
  }

  async forceRelease(key: string): Promise<boolean> {
    const { held } = await this.inspect(key);
    await this.quorum.delete(key);
    return held;
  }

  close(): Promise<void> {
    return this.quorum.close();
  }
}
