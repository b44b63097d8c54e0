/** The timer for `holdAtMost`. When the time is over, it aborts its signal and calls `onEnd`, which ends the lock. */
export class TimeLimit {
  private readonly controller = new AbortController();
  private timer: NodeJS.Timeout | undefined;
  private endsAt = Infinity;

  /** @param makeReason - creates the error only when the time is over, because errors are expensive and most calls end sooner */
  constructor(
    private readonly holdAtMost: number,
    private readonly makeReason: () => Error,
    private readonly onEnd: (reason: Error) => void,
  ) {}

  get signal(): AbortSignal {
    return this.controller.signal;
  }

  get remaining(): number {
    return Math.max(0, this.endsAt - performance.now());
  }

  /** Starts the timer, unless it was started before. */
  start(): void {
    if (this.timer === undefined) this.endIn(this.holdAtMost);
  }

  extend(duration: number): void {
    if (duration > this.remaining) this.endIn(duration);
  }

  stop(): void {
    clearTimeout(this.timer);
  }

  private endIn(duration: number): void {
    const end = (): void => {
      this.controller.abort(this.makeReason());
      this.onEnd(this.signal.reason as Error);
    };
    this.stop();
    this.endsAt = performance.now() + duration;
    this.timer = setTimeout(end, duration).unref();
  }
}
