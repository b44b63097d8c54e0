/** Allows one warning per topic in each interval. Use few topics, such as the names of methods, because every topic stays in memory. */
export class LogThrottle {
  private readonly quietUntil = new Map<string, number>();

  /** Creates a throttle that allows one warning per topic every `interval` milliseconds. */
  constructor(private readonly interval: number) {}

  allows(topic: string): boolean {
    const now = performance.now();
    if (now < (this.quietUntil.get(topic) ?? 0)) return false;
    this.quietUntil.set(topic, now + this.interval);
    return true;
  }
}
