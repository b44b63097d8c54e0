/** Relates the times in Redis' replies to the local clock, so that a lease ends in this process before it ends in Redis. */

/**
 * The largest assumed drift between Redis' clock and the local one, as a share of the elapsed time. It is ten times the drift of a quartz
 * clock.
 */
export const DRIFT = 0.001;

/**
 * Estimates how far Redis' clock is ahead of this process's clock, so that times in Redis' replies can be converted to local times. The
 * estimate is an upper bound: Redis writes a reply after its command was sent, so its clock is ahead by at most `redisNow - sentAt`.
 */
export class RedisClock {
  private ahead: number | undefined;
  private observedAt = 0;

  /**
   * Updates the estimate of Redis' clock from the time in a reply. `sentAt` and `receivedAt` are the local times of the command and of that
   * reply.
   */
  observe(redisNow: number, sentAt: number, receivedAt: number): void {
    const atMost = redisNow - sentAt;
    const atLeast = redisNow - receivedAt - 1;
    const known = this.bound(receivedAt);
    // This reply shows that Redis' clock is ahead of the local clock by something between `atLeast` and `atMost`. If the previous estimate
    // (`known`) lies in that range, it is more precise than `atMost`, and is kept. An estimate below the range means that a clock was
    // adjusted, so it is replaced too.
    if (known !== undefined && known < atMost && known >= atLeast) return;
    this.ahead = atMost;
    this.observedAt = receivedAt;
  }

  /**
   * Converts a time of Redis' clock to the earliest local time that it can correspond to. Undefined until a reply has shown Redis' time.
   */
  earliest(redisTime: number, now: number): number | undefined {
    const bound = this.bound(now);
    return bound === undefined ? undefined : redisTime - bound;
  }

  /** The latest time that Redis' clock can show now. Undefined until a reply has shown Redis' time. */
  latest(now: number): number | undefined {
    const bound = this.bound(now);
    return bound === undefined ? undefined : now + bound;
  }

  private bound(now: number): number | undefined {
    return this.ahead === undefined ? undefined : this.ahead + (now - this.observedAt) * DRIFT;
  }
}
