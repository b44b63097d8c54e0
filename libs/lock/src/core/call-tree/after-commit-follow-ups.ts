/**
 * A **follow-up** is the callback of one `afterCommit()`. No call waits for its follow-ups, so each application keeps a list of them, which
 * the shutdown and tests can wait for.
 *
 *     registered ──► due: its transaction has ended ──► running: the locks are released ──► over
 *
 * Only due follow-ups are awaited, because a transaction that is still open may itself be waiting for the shutdown.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../../utils/process-global.js';

const running = processGlobal('follow-up', () => new AsyncLocalStorage<FollowUp>());

/**
 * Says which Nest applications track one `afterCommit()` callback, so that their shutdown can wait for it. Each map key is an application's
 * list of unfinished callbacks. Each value is the name of the locked method in which `afterCommit()` was called.
 */
export type FollowUpOwners = ReadonlyMap<FollowUps, string>;

export class FollowUp {
  private resolve: (() => void) | undefined;
  readonly ended = new Promise<void>((resolve) => (this.resolve = resolve));
  private readonly owners: FollowUpOwners;
  /** Whether the `afterCommit()` callback has not begun yet. */
  isWaiting = true;

  /**
   * Tracks one `afterCommit()` callback, so that a shutdown can wait for it.
   *
   * @param owners - the applications that have a locked call around `afterCommit()`. Their shutdown waits for the callback. If there are
   *   none, and `afterCommit()` was called inside another callback, that callback's owners are used. No shutdown waits for a callback
   *   without owners.
   */
  constructor(
    owners: FollowUpOwners,
    public isDue: () => boolean,
  ) {
    this.owners = owners.size > 0 ? owners : (running.getStore()?.owners ?? owners);
    for (const [list, label] of this.owners) list.add(this, label);
  }

  run<T>(work: () => T): T {
    // Drops the old `isDue` function to free memory, because it refers to all calls and transactions around `afterCommit()`. A timer that
    // the callback starts could otherwise keep them alive through this object.
    this.isDue = always;
    this.isWaiting = false;
    return running.run(this, work);
  }

  end(): void {
    for (const list of this.owners.keys()) list.delete(this);
    this.resolve?.();
  }
}

const always = (): boolean => true;

/** The unfinished `afterCommit()` callbacks of one application's locked calls, so that the shutdown and tests can wait for them. */
export class FollowUps {
  private readonly labels = new Map<FollowUp, string>();

  get due(): readonly FollowUp[] {
    return [...this.labels.keys()].filter((followUp) => followUp.isDue());
  }

  add(followUp: FollowUp, label: string): void {
    this.labels.set(followUp, label);
  }

  delete(followUp: FollowUp): void {
    this.labels.delete(followUp);
  }

  /**
   * Stops tracking the `afterCommit()` callback that the running code is inside. Otherwise a callback that calls `app.close()` would wait
   * for itself.
   */
  removeCurrent(): void {
    const own = running.getStore();
    if (own !== undefined) this.delete(own);
  }

  /**
   * Gives up on the unfinished `afterCommit()` callbacks whose transactions have ended, so that nothing waits for them any more. `isChosen`
   * selects the callbacks. Returns the number of removed callbacks for each locked method's name.
   */
  abandon(isChosen: (followUp: FollowUp) => boolean = always): ReadonlyMap<string, number> {
    const counts = new Map<string, number>();
    for (const [followUp, label] of this.labels) {
      if (!followUp.isDue() || !isChosen(followUp)) continue;
      counts.set(label, (counts.get(label) ?? 0) + 1);
      this.delete(followUp);
    }
    return counts;
  }
}
