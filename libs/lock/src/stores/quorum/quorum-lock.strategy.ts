import type { LockTraits } from '../../contracts/lock-strategy.js';
import { LeaseStrategy } from '../leases/lease-strategy.js';
import { Quorum, type QuorumSettings } from './quorum-client.js';
import { QuorumStore } from './quorum-store.js';

/** A lock on a majority of independent Redis masters. */
export class QuorumLockStrategy extends LeaseStrategy {
  override readonly traits: LockTraits = { scope: 'shared', order: 'none', fencing: false };

  constructor(name: string, settings: QuorumSettings) {
    super(name, new QuorumStore(new Quorum(name, settings)), settings);
  }
}
