/** Keeps count of what a call or a transaction has written, for `lost-lock.ts`. A write counts from its sending until it has failed. */
import { sharedByCopies } from '../../contracts/shared-by-copies.js';

export interface Storing {
  /** Undefined until the transaction has ended. */
  readonly isStored: boolean | undefined;
}

class Writes {
  /** By the answers of `writeOf`. */
  private readonly counts = new Map<string, number>();
  /** Their writes count too, unless they end without storing them. */
  private transactions: Set<Storing> | undefined;

  get all(): readonly string[] {
    this.dropEnded();
    const own = [...this.counts].flatMap(([write, count]) => (count > 0 ? [write] : []));
    return [...own, ...[...(this.transactions ?? [])].flatMap((each) => writesOf(each).all)];
  }

  count(write: string, change: 1 | -1): void {
    this.counts.set(write, (this.counts.get(write) ?? 0) + change);
  }

  include(transaction: Storing): void {
    if (this.transactions?.has(transaction) === true) return;
    this.dropEnded();
    (this.transactions ??= new Set()).add(transaction);
  }

  /** A long job may run millions of transactions. */
  private dropEnded(): void {
    for (const transaction of this.transactions ?? []) {
      if (transaction.isStored === undefined) continue;
      if (transaction.isStored) for (const write of writesOf(transaction).all) this.count(write, 1);
      this.transactions?.delete(transaction);
    }
  }
}

const byOwner = sharedByCopies('writes', () => new WeakMap<object, Writes>());

export function writesOf(owner: object): Writes {
  let writes = byOwner.get(owner);
  if (writes === undefined) byOwner.set(owner, (writes = new Writes()));
  return writes;
}
