/** Tells when a store has had no use for a while. A use is an operation that runs, or a lock that is held. */
export class IdleTimer {
  private operations = 0;
  private readonly holders = new Set<string>();
  /** Counts the operations that have begun. */
  private begun = 0;
  private timer: NodeJS.Timeout | undefined;
  private isStopped = false;

  /**
   * @param delay - milliseconds without a use, or Infinity
   * @param onIdle - gets a function that tells whether there has still been no use
   */
  constructor(
    private readonly delay: number,
    private readonly onIdle: (isStillIdle: () => boolean) => void,
  ) {}

  beginOperation(): void {
    this.operations += 1;
    this.begun += 1;
  }

  endOperation(): void {
    this.operations -= 1;
    if (this.isUsed || this.isStopped || this.delay === Infinity) return;
    this.timer = this.timer?.refresh() ?? setTimeout(() => this.check(), this.delay).unref();
  }

  addHolder(owner: string): void {
    this.holders.add(owner);
  }

  /** Call it before or during an operation, whose end starts the timer. */
  removeHolder(owner: string): void {
    this.holders.delete(owner);
  }

  stop(): void {
    this.isStopped = true;
    clearTimeout(this.timer);
  }

  private get isUsed(): boolean {
    return this.operations > 0 || this.holders.size > 0;
  }

  private check(): void {
    const { begun } = this;
    this.timer = undefined;
    if (!this.isUsed) this.onIdle(() => this.begun === begun);
  }
}
