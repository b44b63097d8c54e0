/** Calls back when a store has been idle for a while, which means that no operation is running and no lock is held. */
export class IdleTimer {
  private operations = 0;
  private readonly holders = new Set<string>();
  /** The number of operations that have ever begun. If it is unchanged later, the store has stayed idle in between. */
  private begun = 0;
  private timer: NodeJS.Timeout | undefined;
  private isStopped = false;

  /**
   * Creates a timer that calls `onIdle` once the store has been unused for `delay`.
   *
   * @param delay - in milliseconds. With Infinity, `onIdle` is never called.
   * @param onIdle - gets a function with which it can check later that the store is still unused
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

  /**
   * Records that a call no longer holds its lock, so that the store may become idle. This doesn't start the idle timer, so `endOperation()`
   * must be called afterwards.
   */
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
