/**
 * A **follow-up** is the work of one `afterCommit()`. No call waits for its follow-ups, so each application keeps a list of them, for
 * its shut-down and for tests.
 *
 *     registered ──► due: its transaction has ended ──► running: the locks are released ──► over
 *
 * Only due follow-ups are awaited, because an open transaction may itself be waiting for the shut-down.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../../utils/process-global.js';

const running = processGlobal('follow-up', () => new AsyncLocalStorage<FollowUp>());

/** The lists that have a follow-up, each with the label of its application's call. */
export type FollowUpOwners = ReadonlyMap<FollowUps, string>;

export class FollowUp {
  private resolve: (() => void) | undefined;
  readonly ended = new Promise<void>((resolve) => (this.resolve = resolve));
  private readonly owners: FollowUpOwners;
  /** Whether its work has not begun. */
  isWaiting = true;

  /**
   * Without a call around it, a follow-up belongs to the owners of the follow-up that has registered it.
   *
   * Outside any locked call and follow-up, it has no owner, so no shut-down waits for it.
   */
  constructor(
    owners: FollowUpOwners,
    public isDue: () => boolean,
  ) {
    this.owners = owners.size > 0 ? owners : (running.getStore()?.owners ?? owners);
    for (const [list, label] of this.owners) list.add(this, label);
  }

  run<T>(work: () => T): T {
    // Frees the calls and transactions, because a timer of the work may keep this object for long.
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

/** The follow-ups of one application's calls. */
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

  /** Removes the follow-up that the running code is inside, so that the code doesn't wait for itself. */
  excuseCaller(): void {
    const own = running.getStore();
    if (own !== undefined) this.delete(own);
  }

  /** Removes the due follow-ups, or the chosen ones among them, and returns their number per label. */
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
