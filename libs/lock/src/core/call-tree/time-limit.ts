/** Ends a lease after `holdAtMost`. */
export class TimeLimit {
  private readonly controller = new AbortController();
  private timer: NodeJS.Timeout | undefined;
  private endsAt = Infinity;

  /** @param makeReason - called when the time is over, because an error is expensive and most calls end sooner */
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

  /** Does nothing the second time. */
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
