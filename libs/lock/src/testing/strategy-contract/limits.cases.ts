import type { Arena } from './test-arena.js';
import type { Attempt, AttemptOptions, Contender, HeldLock } from './contender.js';
import { eventually, promise, promiseEqual } from './assertions.js';
import { type ContractCase, limitedStrategies, withHoldAtLeast } from './contract-case.js';

const CALLERS = 24;
const LIMIT = 3;
const READERS = 6;

const reader = { limit: Infinity };
const writer = {};

/** The cases that test locks with several holders at the same time. */
export const limitsCases: readonly ContractCase[] = [
  {
    title: `grants ${LIMIT} of ${CALLERS} calls together, and the next one per release`,
    appliesTo: limitedStrategies,
    run: async (arena) => {
      const contenders = await arena.contenders(2);
      const line = new Line(arena, 'limit');
      for (let arrival = 0; arrival < CALLERS; arrival += 1) {
        await line.join(contenders[arrival % 2] ?? contenders[0], { limit: LIMIT });
      }
      const tokens: number[] = [];
      for (let left = 0; left < CALLERS; left += 1) {
        const inside = await line.granted(left, LIMIT);
        await line.expectGranted(left + inside.length);
        tokens.push(Number(inside[0]?.token));
        await inside[0]?.release();
      }
      const rise = tokens.every((token, index) => index === 0 || token > Number(tokens[index - 1]));
      promise('tokens rise with every holder', rise || !arena.traits.fencing, tokens);
    },
  },
  {
    title: `grants ${READERS} readers together, then a writer, then later readers`,
    appliesTo: limitedStrategies,
    run: async (arena) => {
      const contenders = await arena.contenders(2);
      const line = new Line(arena, 'readers');
      const readers = async (): Promise<void> => {
        for (let arrival = 0; arrival < READERS; arrival += 1) {
          await line.join(contenders[arrival % 2] ?? contenders[0], reader);
        }
      };
      await readers();
      await line.join(contenders[0], writer);
      await readers();
      for (const lock of await line.granted(0, READERS)) {
        await line.expectGranted(READERS);
        await lock.release();
      }
      const [write] = await line.granted(READERS, 1);
      await line.expectGranted(READERS + 1);
      await write?.release();
      await line.granted(READERS + 1, READERS);
    },
  },
  {
    title: 'grants waiting readers when the writer before them gives up',
    appliesTo: limitedStrategies,
    run: async (arena) => {
      const [one, two] = await arena.contenders(2);
      const line = new Line(arena, 'impatient-writer');
      await line.join(one, reader);
      const impatient = await line.join(two, writer);
      await line.join(one, reader);
      await line.join(two, reader);
      await line.expectGranted(1);
      await impatient.abort();
      promiseEqual('the writer gives up', await impatient.outcome(), 'ABORTED');
      await line.granted(2, 2);
    },
  },
  {
    title: 'applies the smallest limit of all holders',
    appliesTo: limitedStrategies,
    run: async (arena) => {
      const [one, two] = await arena.contenders(2);
      const line = new Line(arena, 'smallest-limit');
      await line.join(one, { limit: 5 });
      await line.join(two, { limit: 2 });
      await line.join(one, { limit: 5 });
      const [, strict] = await line.granted(0, 2);
      await line.expectGranted(2);
      await strict?.release();
      await line.granted(2, 1);
      await line.join(two, { limit: 2 });
      await line.expectGranted(3);
    },
  },
  {
    title: 'keeps one place taken until holdAtLeast, even if it is released earlier',
    appliesTo: limitedStrategies,
    run: async (arena) => {
      const [one, two] = await arena.contenders(2);
      await withHoldAtLeast(arena, async (holdAtLeast) => {
        const line = new Line(arena, `place-at-least-${holdAtLeast}`);
        const askedAt = Date.now();
        await line.join(one, { limit: 2, holdAtLeast });
        const [kept] = await line.granted(0, 1);
        await kept?.release();
        await line.join(two, { limit: 2 });
        await line.join(one, { limit: 2 });
        const readyAfter = Date.now() - askedAt;
        const [, late] = await line.granted(1, 2);
        const waited = Number(late?.at) - askedAt;
        // The check allows two milliseconds less, because the times come from `Date.now()`, which drops fractions of a millisecond.
        promise('only the other place is free before holdAtLeast', waited >= holdAtLeast - 2, { waited });
        return readyAfter;
      });
    },
  },
  {
    title: 'frees only the place of a killed holder when its lease expires',
    appliesTo: (traits) => limitedStrategies(traits) && traits.scope === 'shared',
    run: async (arena) => {
      const [survivor, victim] = await arena.processContenders(2);
      const line = new Line(arena, 'killed-among-others');
      const request = { limit: 2, ttl: arena.ttl };
      await line.join(survivor, request);
      await line.join(victim, request);
      const [holder] = await line.granted(0, 2);
      await line.join(survivor, request);
      await line.join(survivor, request);
      await victim.kill();
      const [next] = await line.granted(2, 1);
      await line.expectGranted(3, [survivor]);
      const state = await holder?.state();
      promise('the other holder still has its lock', state?.aborted === false && state.remaining > 0, state);
      await next?.release();
      await line.granted(3, 1);
    },
  },
  {
    title: 'takes the lock from all its holders on a forced release',
    appliesTo: limitedStrategies,
    run: async (arena) => {
      const [one, two] = await arena.contenders(2);
      const line = new Line(arena, 'force-all');
      await line.join(one, { ...reader, ttl: arena.ttl });
      await line.join(two, { ...reader, ttl: arena.ttl });
      const readers = await line.granted(0, 2);
      const holders = (await one.inspect(line.key))?.holders.length;
      promiseEqual('inspect names both holders', holders ?? 2, 2);
      await line.join(one, writer);
      if ((await two.forceRelease(line.key)) === undefined) {
        arena.inconclusive = 'The strategy has no forceRelease.';
        return;
      }
      await line.granted(2, 1);
      for (const lock of readers) {
        const isLost = async (): Promise<boolean> => (await lock.state()).aborted;
        await eventually('the signal of each old holder aborts', arena.patience, isLost);
      }
    },
  },
];

/**
 * A queue of calls for one lock, in a known order. `join` waits until a call holds the lock or waits for it, before the test adds the next
 * call.
 */
class Line {
  readonly key: string;
  private readonly attempts: Attempt[] = [];

  constructor(
    private readonly arena: Arena,
    label: string,
  ) {
    this.key = arena.key(label);
  }

  async join(contender: Contender, options: AttemptOptions): Promise<Attempt> {
    const attempt = contender.attempt(this.key, options);
    this.attempts.push(attempt);
    await this.arena.untilLastWaits(this.key, this.attempts);
    return attempt;
  }

  /** Waits until `count` consecutive calls, from the index `from` on, have all got the lock, and returns their locks. */
  granted(from: number, count: number): Promise<readonly HeldLock[]> {
    const locks = this.attempts.slice(from, from + count).map(({ granted }) => granted);
    return this.arena.soon(`${locks.length} calls from ${from} on get the lock`, Promise.all(locks));
  }

  /** Asserts that exactly `count` calls have got the lock or given up, and that all others still wait. */
  async expectGranted(
    count: number,
    contenders = this.attempts.map(({ contender }) => contender),
  ): Promise<void> {
    // First sends each client on a round trip to the store. If the store has wrongly granted a lock, that grant has most likely arrived by
    // the time of the response.
    await Promise.all([...new Set(contenders)].map((contender) => contender.inspect(this.key)));
    promiseEqual('no other call gets the lock', this.attempts.filter(({ settled }) => settled).length, count);
  }
}
