import fc from 'fast-check';

export type Key = 'a' | 'b';

/** One statement of an application. */
export type Step =
  | { readonly do: 'write' | 'read' | 'throw' | 'afterCommit' | 'outsideLocks' }
  | { readonly do: 'pause'; readonly ms: number }
  /** Each locked call first counts the rows of its keys, and adds one with that number. */
  | { readonly do: 'call'; readonly keys: readonly Key[]; readonly transaction: boolean; readonly body: Body }
  /** Calls of a method with `batch: 2`, all at once. A run counts for each of its calls, then runs their bodies. */
  | {
      readonly do: 'batch';
      readonly keys: readonly Key[];
      readonly transaction: boolean;
      readonly bodies: readonly Body[];
    }
  | { readonly do: 'transaction' | 'catch' | 'forget'; readonly body: Body }
  | { readonly do: 'all'; readonly branches: readonly Body[] };

export type Body = readonly Step[];

/** Requests that two applications serve at the same time. */
export type Program = readonly Step[];

/**
 * Which keys a call may take at a place. Programs take `a` before `b`, because opposite orders are a deadlock with any lock. A
 * transaction keeps its keys, so all its own calls begin with the same one.
 */
type Choice = 'any' | Key;

const KEYS: Record<Choice, Key[][]> = { any: [['a'], ['b'], ['a', 'b']], a: [['a'], ['a', 'b']], b: [['b']] };

const leaf = fc.oneof(
  { weight: 6, arbitrary: fc.record({ do: fc.constantFrom('write', 'write', 'read') }) },
  { weight: 3, arbitrary: fc.record({ do: fc.constant('pause'), ms: fc.constantFrom(0, 1, 4) }) },
  {
    weight: 3,
    arbitrary: fc.record({ do: fc.constantFrom('throw', 'throw', 'afterCommit', 'outsideLocks') }),
  },
);

function call(depth: number, choice: Choice): fc.Arbitrary<Step> {
  return fc.oneof(
    ...KEYS[choice].flatMap((keys) => {
      const lock = { keys: fc.constant(keys), transaction: fc.boolean() };
      const inner = (levels: number) => body(Math.max(0, depth - levels), keys.includes('b') ? 'b' : 'any');
      const bodies = fc.array(inner(2), { minLength: 1, maxLength: 3 });
      return [
        { weight: 3, arbitrary: fc.record({ do: fc.constant('call'), ...lock, body: inner(1) }) },
        { weight: 1, arbitrary: fc.record({ do: fc.constant('batch'), ...lock, bodies }) },
      ];
    }),
  );
}

function transaction(depth: number, choice: Choice): fc.Arbitrary<Step> {
  const choices: Choice[] = choice === 'any' ? ['a', 'b'] : [choice];
  return fc.record({
    do: fc.constant('transaction'),
    body: fc.oneof(...choices.map((each) => body(depth - 1, each))),
  });
}

const bodies = new Map<string, fc.Arbitrary<Body>>();

function body(depth: number, choice: Choice): fc.Arbitrary<Body> {
  const known = bodies.get(`${depth} ${choice}`) ?? fc.array(step(depth, choice), { maxLength: 3 });
  bodies.set(`${depth} ${choice}`, known);
  return known;
}

function step(depth: number, choice: Choice): fc.Arbitrary<Step> {
  if (depth === 0) return leaf;
  const inner = body(depth - 1, choice);
  return fc.oneof(
    { withCrossShrink: true },
    { weight: 4, arbitrary: leaf },
    { weight: 3, arbitrary: call(depth, choice) },
    { weight: 1, arbitrary: transaction(depth, choice) },
    { weight: 3, arbitrary: fc.record({ do: fc.constantFrom('catch', 'forget'), body: inner }) },
    {
      weight: 2,
      arbitrary: fc.record({
        do: fc.constant('all'),
        branches: fc.array(inner, { minLength: 2, maxLength: 3 }),
      }),
    },
  );
}

export const programs: fc.Arbitrary<Program> = fc.array(
  fc.oneof({ weight: 3, arbitrary: call(4, 'any') }, { weight: 1, arbitrary: transaction(4, 'any') }),
  { minLength: 1, maxLength: 3 },
);

const [WRITE, THROW]: readonly Step[] = [{ do: 'write' }, { do: 'throw' }];
const lock = (keys: readonly Key[], transaction: boolean, ...body: Step[]): Step => ({
  do: 'call',
  keys,
  transaction,
  body,
});
const all = (...branches: Body[]): Step => ({ do: 'all', branches });
const nest = (kind: 'transaction' | 'forget', ...body: Step[]): Step => ({ do: kind, body });

/** Programs that only one in hundreds of generated ones resembles. Each run begins with them. */
export const RARE_PROGRAMS: readonly Program[] = [
  // Siblings want two keys while their transaction fails.
  [lock(['a'], true, all([lock(['a', 'b'], true)], [lock(['a', 'b'], true)], [THROW]))],
  // A savepoint outlives a transaction without locks.
  [nest('transaction', all([THROW], [nest('transaction', lock(['a'], false))]))],
  [
    nest(
      'transaction',
      nest(
        'transaction',
        nest('forget', nest('transaction', { do: 'pause', ms: 50 }, WRITE)),
        { do: 'pause', ms: 20 },
        THROW,
      ),
    ),
  ],
  // `outsideLocks` during the rollback of a transaction without locks.
  [
    nest(
      'transaction',
      all([THROW], [WRITE, { do: 'outsideLocks' }], [{ do: 'pause', ms: 0 }, { do: 'outsideLocks' }]),
    ),
  ],
  // A transactional call on a second connection wants rows that the transaction around it has not committed.
  [
    nest('transaction', lock(['a'], false), nest('forget', nest('transaction', lock(['a'], true))), {
      do: 'pause',
      ms: 50,
    }),
  ],
  // An un-awaited transaction fails after its write has joined the one around it.
  [
    nest(
      'transaction',
      lock(['a'], false, WRITE),
      nest('forget', nest('transaction', WRITE, { do: 'pause', ms: 20 }, THROW)),
    ),
  ],
];
