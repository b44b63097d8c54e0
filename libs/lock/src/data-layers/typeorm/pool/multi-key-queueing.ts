import type { ConnectionGate } from './connection-gate.js';

/**
 * How long a call with several keys may stay at the front of this process's queue for a key, without requesting that key from the database.
 * The time starts when the call gets its connection. It is short, because the key may be free while other calls wait in its queue.
 */
const MAX_UNUSED_TURN_MS = 100;

/**
 * Makes a call with several keys wait in the in-process queues of its later keys, too, before it takes a connection. Otherwise, 20 calls
 * for `['sale:<id>', 'stock:1']` would each take a connection for their own sale, and then keep that connection while they wait for the
 * product. A **turn** is the first place in one key's queue.
 *
 *     take ───────────► markConnected ─────────────► use, per key
 *     waits in memory   unused turns end in 100 ms   the turn ends with the database's response
 *
 * So for a busy key, only one call waits in the database, and all others wait in memory. If a call's `waitTime` ends in memory, it fails
 * without querying the database. Hundreds of such queries would fill the pool, and the calls would report the database as unavailable.
 *
 * The turns can't cause a deadlock. Calls take them in the order of the locks' names, and hold nothing in the database while they do so.
 * A call that has to wait for one key in the database gives up its turns for its other keys, because that key's holder may need them.
 */
export class LaterKeyTurns {
  private readonly names = new Set<string>();
  private timer: NodeJS.Timeout | undefined;

  /**
   * Prepares one call with several keys to wait in this process's queue for each key.
   *
   * @param first - the name of the first lock that the call will take. The call is already at the front of that lock's queue.
   */
  constructor(
    private readonly gate: ConnectionGate,
    private readonly first: string,
  ) {}

  /**
   * Waits until a call that locks several keys is at the front of this process's queue for each of those keys.
   *
   * @param later - the call's keys after its first one. The call is already at the front for the first.
   * @param enter - waits in the queue of one key, and rejects if the call doesn't reach the front in time
   */
  async take<Key extends { readonly name: string }>(
    later: readonly Key[],
    enter: (key: Key) => Promise<unknown>,
  ): Promise<void> {
    const { gate, first, names } = this;
    // The keys are already sorted, but the queues must be entered in the order of the lock names, which can differ. For example, the key
    // `stock:07` sorts before `stock:1`, but its lock is named `stock:7`.
    const rising = later.filter(({ name }) => name > first).sort((a, b) => (a.name < b.name ? -1 : 1));
    const unmarked = [first];
    for (const key of rising) {
      const { name } = key;
      // Two keys may spell the same row differently. They then have the same lock, and the call enters that lock's queue only once.
      if (names.has(name)) continue;
      if (!gate.tryEnter(name)) {
        for (const earlier of unmarked.splice(0)) gate.advance(earlier, 'queued');
        await enter(key);
      }
      names.add(name);
      unmarked.push(name);
    }
    for (const name of names) gate.advance(name, 'connecting');
  }

  markConnected(): void {
    this.timer ??= setTimeout(() => this.end(), MAX_UNUSED_TURN_MS).unref();
  }

  /**
   * Runs `request`, which asks the database for one of the call's locks (`name`). If the call is at the front of this process's queue for
   * that lock, it leaves the queue when the database responds. The next call in the queue can then go on.
   */
  use<T>(name: string, request: () => Promise<T>): Promise<T> {
    if (!this.names.delete(name)) return request();
    this.gate.advance(name, 'asking');
    return request().finally(() => this.gate.leave(name));
  }

  end(): void {
    clearTimeout(this.timer);
    for (const name of this.names) this.gate.leave(name);
    this.names.clear();
  }
}
