import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import type { LockTraits } from '../../contracts/lock-strategy.js';
import type { Arena } from './test-arena.js';
import type { CountPlan } from './contender.js';
import { numberIn } from './contender-host.js';
import { promise, promiseEqual, SCALE } from './assertions.js';
import { type ContractCase, everyStrategy } from './contract-case.js';

const TASKS = 2;
const ROUNDS = 20 * SCALE;
const REPETITIONS = 1_000 * SCALE;
/** The longest key that every strategy must take. */
const MAX_KEY_BYTES = 1_024;

/** The cases that test mutual exclusion: a key has one holder at a time. */
export const exclusionCases: readonly ContractCase[] = [
  {
    title: 'has exactly the traits that it is tested for',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [contender] = await arena.contenders(1);
      const traits = claimsOf(await contender.traits());
      promiseEqual(
        'the strategy claims the traits of the test, no more and no less',
        traits,
        claimsOf(arena.traits),
      );
    },
  },
  {
    title: 'loses no update of counters that only the lock protects',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const { lost, overlaps, staleTokens } = await count(arena, { ttl: 20_000, waitTime: 60_000 });
      promiseEqual('no two calls hold the lock at the same time', overlaps, 0);
      promiseEqual('no update is lost', lost, 0);
      promiseEqual('tokens rise with every holder', staleTokens, []);
    },
  },
  {
    title: 'protects counters that lose updates without it',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const { lost } = await count(arena, undefined);
      promise('updates are lost without a lock, or the case with the lock proves nothing', lost > 0);
    },
  },
  {
    title: 'is busy for every other call with the same key',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other] = await arena.contenders(2);
      const key = arena.key('busy');
      const lock = await holder.acquire(key);
      promiseEqual('the lock is busy for another contender', await other.probe(key), 'LOCK_BUSY');
      promiseEqual('the lock is busy for the holder itself', await holder.probe(key), 'LOCK_BUSY');
      promiseEqual('another key is free', await other.probe(arena.key('other')), 'granted');
      await lock.release();
      promiseEqual('the key is free after the release', await other.probe(key), 'granted');
    },
  },
  {
    title: 'gives a safe integer as its token, if it has tokens',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [contender] = await arena.contenders(1);
      const { token } = await contender.acquire(arena.key('token'));
      const expected = arena.traits.fencing ? Number.isSafeInteger(token) : token === undefined;
      promise('the token is as the traits say', expected, { token, traits: arena.traits });
    },
  },
  {
    title: `locks and unlocks ${REPETITIONS} times without a pause`,
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [contender] = await arena.contenders(1);
      const key = arena.key('repeat');
      // The rounds run in ten parts, each with its own timeout. So a strategy that hangs fails the test, but a slow machine doesn't.
      for (let part = 0; part < 10; part += 1)
        await arena.inTheEnd(
          'all rounds end',
          contender.repeat({ key, times: REPETITIONS / 10, ttl: 20_000 }),
        );
      promiseEqual('the lock is free afterwards', await contender.probe(key), 'granted');
    },
  },
  {
    title: 'locks keys with any characters, up to 1,024 bytes',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other] = await arena.contenders(2);
      for (const key of unusualKeys(arena)) {
        const lock = await holder.acquire(key);
        promiseEqual(`"${key}" is busy for others`, await other.probe(key), 'LOCK_BUSY');
        await lock.release();
        promiseEqual(`"${key}" is free again`, await other.probe(key), 'granted');
      }
    },
  },
  {
    title: 'keeps keys apart that look alike',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [holder, other] = await arena.contenders(2);
      for (const [one, another] of similarKeys(arena)) {
        const lock = await holder.acquire(one);
        promiseEqual(`"${another}" is free while "${one}" is held`, await other.probe(another), 'granted');
        await lock.release();
      }
    },
  },
];

function claimsOf({ scope, order, fencing, limits = false }: LockTraits): Required<LockTraits> {
  return { scope, order, fencing, limits };
}

interface CountTotals {
  /** The number of lost updates: increments that the clients have made, but that are missing from the counter files. */
  readonly lost: number;
  readonly overlaps: number;
  readonly staleTokens: readonly unknown[];
}

/**
 * Lets four clients increment two counters at the same time, each counter under its own key. Returns the lost updates and other violations.
 */
async function count(arena: Arena, lock: CountPlan['lock']): Promise<CountTotals> {
  const folder = mkdtempSync(join(tmpdir(), 'nestjs-distributed-lock-contract-'));
  try {
    const counters = ['a', 'b'].map((name) => ({
      key: arena.key(`count-${name}`),
      file: join(folder, name),
    }));
    const contenders = await arena.contenders(4);
    const results = await Promise.all(
      contenders.map((contender) =>
        contender.count({ counters, tasks: TASKS, rounds: ROUNDS, pause: 3, lock }),
      ),
    );
    const raised = sum(results.flatMap((result) => result.raised));
    return {
      lost: raised - sum(counters.map(({ file }) => numberIn(file))),
      overlaps: sum(results.map(({ overlaps }) => overlaps)),
      staleTokens: results.flatMap(({ staleTokens }) => staleTokens),
    };
  } finally {
    rmSync(folder, { recursive: true, force: true });
  }
}

function sum(numbers: readonly number[]): number {
  return numbers.reduce((total, number) => total + number, 0);
}

function unusualKeys(arena: Arena): readonly string[] {
  const key = arena.key('key');
  return [
    key.padEnd(1_000, 'x'),
    key.padEnd(MAX_KEY_BYTES, 'x'),
    `${key}:Grüße, 東京, מזל טוב, 👩‍👩‍👧`,
    `${key}:{braces}:{more}`,
    `{${key}}`,
    `${key}::colons::`,
    `${key}:with spaces and 'quotes' "double" \`back\``,
    `${key}:50%_off;--\\n$1?*[a-z]`,
    `${key}:%3A%00`,
    `${key}:__proto__`,
  ];
}

function similarKeys(arena: Arena): readonly (readonly [string, string])[] {
  const key = arena.key('alike');
  const long = key.padEnd(MAX_KEY_BYTES - 1, 'x');
  return [
    [`${key}:case`, `${key}:CASE`],
    [`${key}:end`, `${key}:end `],
    [`${key}:1`, `${key}:01`],
    [`${key}:{1}`, `${key}:1`],
    [`${key}:a`, `${key}:a:a`],
    [`${key}:%3A`, `${key}::`],
    // The letter é in its composed and its decomposed Unicode form.
    [`${key}:\u00e9`, `${key}:e\u0301`],
    [`${long}1`, `${long}2`],
  ];
}
