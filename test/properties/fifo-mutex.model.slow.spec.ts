/** The mutex gives the same turns as a sorted list, whatever its callers do. */
import { FifoMutex } from '../../libs/lock/src/utils/fifo-mutex';
import { Random } from '../support/random';

interface Caller {
  readonly id: number;
  readonly limit: number;
  readonly arrivedAt: number;
  readonly abort: AbortController;
}

/** The simplest mutex: one list of holders, and one of waiters that is sorted anew at each step. */
class Model {
  holders: Caller[] = [];
  waiters: Caller[] = [];
  readonly turns: number[] = [];

  remove(caller: Caller): void {
    this.holders = this.holders.filter((each) => each !== caller);
    this.waiters = this.waiters.filter((each) => each !== caller);
  }

  admit(): void {
    this.waiters.sort((a, b) => a.arrivedAt - b.arrivedAt || a.id - b.id);
    for (const waiter of this.waiters) {
      if ([waiter, ...this.holders].some(({ limit }) => limit <= this.holders.length)) return;
      this.remove(waiter);
      this.holders.push(waiter);
      this.turns.push(waiter.id);
    }
  }
}

it.each([1, 2, 3, 4, 5])(
  'gives turns by the time of arrival, with the random callers of seed %i',
  async (seed) => {
    const random = new Random(seed);
    const [mutex, model] = [new FifoMutex(), new Model()];
    const turns: number[] = [];
    for (let id = 0; id < 1_000; id += 1) {
      const step = random.pick(['enter', 'enter', 'enter', 'leave', 'leave', 'abort']);
      if (step === 'enter') {
        const arrivedAt = random.oneIn(2) ? id : id - random.between(0, 30);
        const caller: Caller = {
          id,
          arrivedAt,
          limit: random.pick([1, 3, Infinity]),
          abort: new AbortController(),
        };
        model.waiters.push(caller);
        mutex.enter({ ...caller, waitTime: Infinity, signal: caller.abort.signal }).then(
          (hasTurn) => hasTurn && turns.push(id),
          () => undefined,
        );
      } else if (step === 'leave' && model.holders.length > 0) {
        const holder = random.pick(model.holders);
        model.remove(holder);
        mutex.leave(holder.limit);
      } else if (random.oneIn(20)) {
        model.waiters = [];
        mutex.dismissWaiters();
      } else if (model.waiters.length > 0) {
        const waiter = random.pick(model.waiters);
        model.remove(waiter);
        waiter.abort.abort();
      }
      model.admit();
      await Promise.resolve();
      expect([id, turns.splice(0), mutex.queueLength]).toEqual([
        id,
        model.turns.splice(0),
        model.waiters.length,
      ]);
    }
  },
);
