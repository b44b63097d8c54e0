import { wrapMethod } from '../../utils/wrap-method.js';
import { PooledTransaction } from './connections.js';
import type { Pool } from './driver-statements.js';
import type { BranchingOpening } from './opening.js';
import type { RuntimeTransaction, Tx } from './private-members.js';

/**
 * A call of `db.transaction()` that gets its connections from the pool. If the application has wrapped that method, the call may have
 * several at once, such as one for an audit log.
 */
export class PooledOpening implements BranchingOpening {
  private readonly all: PooledTransaction[] = [];

  /** @param isOfLock - whether a locked call begins the transaction, and not the application */
  constructor(
    private readonly pool: Pool,
    private readonly isOfLock: boolean,
  ) {}

  get hasConnection(): boolean {
    return this.all.some((each) => each.hasConnection);
  }

  branch(): PooledTransaction {
    const pooled = new PooledTransaction(this.pool, this.isOfLock);
    this.all.push(pooled);
    return pooled;
  }

  /** Finds the open transaction that `tx` belongs to. There is none if `db.transaction()` is a test's stub. */
  find(tx: Tx): PooledTransaction | undefined {
    const open = this.all.filter((each) => each.ofRuntime !== undefined && each.handle?.session.isOpen);
    return open.length > 1 ? findOwner(tx, open) : open[0];
  }
}

/** A `tx` doesn't reveal its transaction, but its `execute()` calls that one's at once. This intercepts such a call, so nothing is sent. */
function findOwner(tx: Tx, candidates: readonly PooledTransaction[]): PooledTransaction | undefined {
  let owner: PooledTransaction | undefined;
  using restore = new DisposableStack();
  for (const candidate of candidates) {
    const transaction = candidate.ofRuntime as RuntimeTransaction;
    restore.defer(wrapMethod(transaction, 'execute', () => Promise.resolve((owner = candidate))));
  }
  tx.execute(undefined).catch(() => undefined);
  return owner;
}
