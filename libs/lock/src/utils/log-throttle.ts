/** Lets one warning per topic through in each interval. The topics must be few, such as methods, because all are remembered. */
export class Throttle {
  private readonly quietUntil = new Map<string, number>();

  /** @param interval - milliseconds */
  constructor(private readonly interval: number) {}

  allows(topic: string): boolean {
    const now = performance.now();
    if (now < (this.quietUntil.get(topic) ?? 0)) return false;
    this.quietUntil.set(topic, now + this.interval);
    return true;
  }
}
