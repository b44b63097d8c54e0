/** Programs of one request that sells. A sale counts the rows of its key, and adds one with that number. */
import * as fc from 'fast-check';
import { QUEUES, type QueueKind } from './job-queues';
import type { Setup } from './setups';

/** `many` has a `limit`. */
export const KEYS = ['a', 'b', 'many'] as const;

export type Key = (typeof KEYS)[number];

/** A transaction without a callback reaches the locked methods as an argument, or from a closure. */
export type Form = 'callback' | 'argument' | 'closure';

export type Step =
  /** With `keeps`, its `noRollbackFor` lists the error that the program throws. */
  | {
      readonly do: 'call';
      readonly key: Key;
      readonly transaction: boolean;
      readonly keeps?: boolean;
      readonly body: Body;
    }
  /** For the key of the call around it. Its body runs between the count and the write. */
  | { readonly do: 'sell'; readonly by: 'sql' | 'builder' | 'function'; readonly body: Body }
  /** Inside another, it is a savepoint. */
  | { readonly do: 'transaction'; readonly form: Form; readonly body: Body }
  | { readonly do: 'catch'; readonly body: Body }
  /**
   * Its listener makes a call that sells. That of a `handler` has `@OnEvent`. `async` and `nextTick` are options of a listener, whose
   * sender awaits `emitAsync()` and a second, slower listener.
   */
  | {
      readonly do: 'emit';
      readonly by: 'emit' | 'publish' | 'handler' | 'async' | 'nextTick';
      readonly key: Key;
      readonly transaction: boolean;
      /** Milliseconds for which the call waits before its sale, as for another service. */
      readonly pause?: number;
    }
  /** Starts a sale, and throws without awaiting it. */
  | { readonly do: 'abandon' }
  /** A statement that stores no row. */
  | { readonly do: 'look'; readonly at: 'date' | 'sequence' | 'setting' }
  /** The lock of the call around it is released by force, and another request sells. */
  | { readonly do: 'lose' }
  /** A query that the database refuses. Its error is caught. */
  | { readonly do: 'fail' }
  | { readonly do: 'job'; readonly queue: QueueKind }
  | { readonly do: 'afterCommit' | 'throw' };

export type Body = readonly Step[];

const weighted = (...all: [number, fc.Arbitrary<Step>][]) =>
  fc.oneof(...all.map(([weight, arbitrary]) => ({ weight, arbitrary })));
const plain = (name: 'lose' | 'fail' | 'afterCommit' | 'throw' | 'abandon') =>
  fc.record({ do: fc.constant(name) });

const EMIT = fc.record({
  do: fc.constant('emit'),
  by: fc.constantFrom('emit', 'publish', 'handler', 'async', 'nextTick'),
  key: fc.constantFrom('a', 'a', 'b'),
  transaction: fc.boolean(),
});
const JOB = fc.record({ do: fc.constant('job'), queue: fc.constantFrom(...QUEUES) });
const LOOK = fc.record({ do: fc.constant('look'), at: fc.constantFrom('date', 'sequence', 'setting') });
const SELL = fc.record({
  do: fc.constant('sell'),
  by: fc.constantFrom('sql', 'builder', 'builder', 'function'),
  body: fc.array(weighted([3, plain('lose')], [3, EMIT], [2, LOOK]), { maxLength: 1 }),
});

/** Emits an event for each row. */
const IMPORT = fc.array(
  EMIT.map((emit): Step => ({ do: 'sell', by: 'sql', body: [emit] })),
  { minLength: 2, maxLength: 4 },
);

const SAVEPOINT = { do: 'transaction', form: 'callback' } as const;

const bodyOf = (step: fc.Arbitrary<Step>) => fc.array(step, { minLength: 1, maxLength: 3 });

function callOf(depth: number): fc.Arbitrary<Step> {
  return fc.record({
    do: fc.constant('call'),
    key: fc.constantFrom('a', 'a', 'a', 'a', 'b', 'b', 'many'),
    transaction: fc.boolean(),
    keeps: fc.constantFrom(false, false, true),
    body: fc.oneof(
      { weight: 4, arbitrary: bodyOf(stepOf(depth, true)) },
      // Most methods sell first.
      {
        weight: 4,
        arbitrary: fc.tuple(SELL, bodyOf(stepOf(depth, true))).map(([sale, rest]) => [sale, ...rest]),
      },
      { weight: 1, arbitrary: IMPORT },
    ),
  });
}

function transactionOf(depth: number, isInCall: boolean): fc.Arbitrary<Step> {
  return fc.record({
    do: fc.constant('transaction'),
    form: fc.constantFrom('callback', 'callback', 'argument', 'closure'),
    body: bodyOf(stepOf(depth, isInCall)),
  });
}

function stepOf(depth: number, isInCall: boolean): fc.Arbitrary<Step> {
  const leaf = weighted(
    [3, plain('afterCommit')],
    [3, JOB],
    [2, plain('throw')],
    [2, plain('fail')],
    [2, EMIT],
    [2, LOOK],
    [isInCall ? 1 : 0, plain('lose')],
    [isInCall ? 2 : 0, plain('abandon')],
  );
  const leaves: [number, fc.Arbitrary<Step>][] = isInCall
    ? [
        [4, SELL],
        [6, leaf],
      ]
    : [[2, leaf]];
  if (depth === 0) return weighted(...leaves);
  const nested = weighted([isInCall ? 1 : 4, callOf(depth - 1)], [1, transactionOf(depth - 1, isInCall)]);
  const caught = fc.record({
    do: fc.constant('catch'),
    body: fc.tuple(fc.oneof(nested, ...(isInCall ? [SELL] : []))),
  });
  const inner = bodyOf(stepOf(depth - 1, isInCall));
  const undone = fc.tuple(fc.boolean(), fc.boolean(), inner).map(([isCall, keeps, steps]): Step => {
    const body: Body = [...steps, { do: 'throw' }];
    const scope = isCall ? ({ do: 'call', key: 'a', transaction: true, keeps } as const) : SAVEPOINT;
    return { do: 'catch', body: [{ ...scope, body }] };
  });
  return weighted(...leaves, [isInCall ? 3 : 6, nested], [2, caught], [2, undone]);
}

export const SALES: fc.Arbitrary<Step> = weighted([1, callOf(2)], [1, transactionOf(2, false)]);

/** Where a step is. */
interface Place {
  /** How the transaction around it was begun. */
  readonly form?: Form | 'lock' | undefined;
  readonly isInCall?: boolean;
  readonly isInSavepoint?: boolean;
}

/** The program as a setup's users have to write it. Each step of the answer is a new object. */
export function fitted(step: Step, setup: Setup, place: Place = {}): Body {
  const { form: around, isInCall, isInSavepoint } = place;
  const inside = (body: Body, more?: Place) =>
    body.flatMap((each) => fitted(each, setup, { ...place, ...more }));
  const isRowLock = setup.differs('has only transactional calls');
  const hasNoLayer = setup.differs('has no transactional calls');
  switch (step.do) {
    case 'call': {
      const key = isRowLock && step.key === 'many' ? 'b' : step.key;
      // A transaction of its own would have no query, because they all go through the older one.
      const isBeside =
        (around === 'closure' && isInCall === true) ||
        ((around === 'argument' || around === 'closure') &&
          setup.differs('has a host that knows only its own transactions'));
      const transaction = isRowLock || (step.transaction && key !== 'many' && !isBeside);
      if (transaction && hasNoLayer) {
        const body = inside([{ do: 'transaction', form: 'callback', body: step.body }], { isInCall: true });
        return [{ ...step, transaction: false, body }];
      }
      const form = around ?? (transaction ? 'lock' : undefined);
      return [{ ...step, key, transaction, body: inside(step.body, { form, isInCall: true }) }];
    }
    case 'transaction': {
      if (around === undefined) {
        const form = setup.differs('has no transaction without a callback') ? 'callback' : step.form;
        return [{ ...step, form, body: inside(step.body, { form }) }];
      }
      const hasNoSavepoint =
        // Its callback may show the library a transaction that only a closure has, which is then no such case any more.
        around === 'closure' ||
        setup.differs('has no savepoint with a callback') ||
        (isInSavepoint === true && setup.differs('gives nested savepoints one name'));
      if (hasNoSavepoint) return inside(step.body);
      return [{ ...step, form: 'callback', body: inside(step.body, { isInSavepoint: true }) }];
    }
    case 'emit': {
      const isBeside =
        around === 'argument' && setup.differs('joins a passed transaction only with a call that gets it');
      return [{ ...step, transaction: isRowLock || (step.transaction && !hasNoLayer && !isBeside) }];
    }
    default:
      return ['body' in step ? { ...step, body: inside(step.body) } : { ...step }];
  }
}
