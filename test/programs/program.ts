import * as fc from 'fast-check';

export type Key = 'a' | 'b';

/** How a locked method is declared. */
interface Lock {
  readonly keys: readonly Key[];
  readonly transaction: boolean;
  /** TypeORM: whether it counts the rows of a stream. */
  readonly streams?: boolean;
}

/** One statement of an application. */
export type Step =
  | { readonly do: 'write' | 'read' | 'throw' | 'afterCommit' | 'outsideLocks' }
  | { readonly do: 'pause'; readonly ms: number }
  /** An insert that the database refuses. It uses the handle of the transaction around it, if it has one, or the injected client. */
  | { readonly do: 'duplicate'; readonly through: 'handle' | 'client'; readonly isCaught: boolean }
  /** If the call or transaction fails, it runs once more, without its duplicates. */
  | { readonly do: 'retry'; readonly step: Step }
  /** Each locked call first counts the rows of its keys, and adds one with that number. */
  | (Lock & { readonly do: 'call'; readonly body: Body })
  /** Calls of a method with `batch: 2`, all at once. A run counts for each of its calls, then runs their bodies. */
  | (Lock & { readonly do: 'batch'; readonly bodies: readonly Body[] })
  /** TypeORM: saves a note, and its line by a cascade. If it `fails`, a listener throws after the inserts. */
  | { readonly do: 'save'; readonly fails: boolean }
  /** TypeORM: reads the notes of the program from a stream, slowly. */
  | { readonly do: 'stream' }
  /** TypeORM: a transaction that is begun, ended and released by hand. Its steps get the manager of its query runner. */
  | { readonly do: 'runner'; readonly body: Body }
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

const LEAVES: fc.WeightedArbitrary<Step>[] = [
  { weight: 6, arbitrary: fc.record({ do: fc.constantFrom('write', 'write', 'read') }) },
  { weight: 3, arbitrary: fc.record({ do: fc.constant('pause'), ms: fc.constantFrom(0, 1, 4) }) },
  {
    weight: 3,
    arbitrary: fc.record({ do: fc.constantFrom('throw', 'throw', 'afterCommit', 'outsideLocks') }),
  },
];

const TYPEORM_LEAVES: fc.WeightedArbitrary<Step>[] = [
  {
    weight: 3,
    arbitrary: fc.record({ do: fc.constant('save'), fails: fc.constantFrom(false, false, true) }),
  },
  { weight: 1, arbitrary: fc.record({ do: fc.constant('stream') }) },
];

const DUPLICATE: fc.Arbitrary<Step> = fc.record({
  do: fc.constant('duplicate'),
  through: fc.constantFrom('client', 'client', 'handle'),
  isCaught: fc.constantFrom(true, true, false),
});

/**
 * @param hasTypeorm - whether the programs also use `save()`, streams and query runners
 * @param hasDuplicates - whether they also have refused queries and retries
 */
export function programsOf(hasTypeorm: boolean, hasDuplicates: boolean): fc.Arbitrary<Program> {
  const leaf = fc.oneof(
    ...LEAVES,
    ...(hasTypeorm ? TYPEORM_LEAVES : []),
    ...(hasDuplicates ? [{ weight: 8, arbitrary: DUPLICATE }] : []),
  );
  const bodies = new Map<string, fc.Arbitrary<Body>>();

  function call(depth: number, choice: Choice): fc.Arbitrary<Step> {
    return fc.oneof(
      ...KEYS[choice].flatMap((keys) => {
        const lock = {
          keys: fc.constant(keys),
          transaction: fc.boolean(),
          ...(hasTypeorm && { streams: fc.constantFrom(false, false, false, true) }),
        };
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
      do: hasTypeorm ? fc.constantFrom('transaction', 'runner') : fc.constant('transaction'),
      body: fc.oneof(...choices.map((each) => body(depth - 1, each))),
    });
  }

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
      { weight: hasTypeorm ? 2 : 1, arbitrary: transaction(depth, choice) },
      { weight: 3, arbitrary: fc.record({ do: fc.constantFrom('catch', 'forget'), body: inner }) },
      {
        weight: 2,
        arbitrary: fc.record({
          do: fc.constant('all'),
          branches: fc.array(inner, { minLength: 2, maxLength: 3 }),
        }),
      },
      ...(hasDuplicates ? [{ weight: 2, arbitrary: retry(depth, choice) }] : []),
    );
  }

  function retry(depth: number, choice: Choice): fc.Arbitrary<Step> {
    return fc.record({
      do: fc.constant('retry'),
      step: fc.oneof(call(depth, choice), transaction(depth, choice)),
    });
  }

  if (hasDuplicates) {
    // PostgreSQL rolls back in silence only if no query follows the refused one, which is rare by chance.
    const lastIsRefused: fc.Arbitrary<Step> = fc.record({
      do: fc.constant('transaction'),
      body: fc.tuple(call(1, 'any'), DUPLICATE),
    });
    const request = fc.oneof(call(3, 'any'), transaction(3, 'any'), retry(3, 'any'), lastIsRefused);
    return fc.array(request, { minLength: 1, maxLength: 3 });
  }

  return fc.array(
    fc.oneof({ weight: 3, arbitrary: call(4, 'any') }, { weight: 1, arbitrary: transaction(4, 'any') }),
    { minLength: 1, maxLength: 3 },
  );
}

const [WRITE, THROW]: readonly Step[] = [{ do: 'write' }, { do: 'throw' }];
const lock = (keys: readonly Key[], transaction: boolean, ...body: Step[]): Step => ({
  do: 'call',
  keys,
  transaction,
  body,
});
const all = (...branches: Body[]): Step => ({ do: 'all', branches });
const nest = (kind: 'transaction' | 'runner' | 'catch' | 'forget', ...body: Step[]): Step => ({
  do: kind,
  body,
});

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

const duplicate = (through: 'handle' | 'client', isCaught: boolean): Step => ({
  do: 'duplicate',
  through,
  isCaught,
});

/** The same for refused queries. */
export const RARE_DUPLICATE_PROGRAMS: readonly Program[] = [
  // A query joins a transaction only because of a lock, and its error is caught.
  [nest('transaction', WRITE, lock(['a'], false, duplicate('client', true)))],
  // The same, after a savepoint has undone an error of the transaction's own handle.
  [
    nest(
      'transaction',
      nest('catch', nest('transaction', duplicate('handle', false))),
      lock(['a'], false, duplicate('client', true)),
    ),
  ],
  // A savepoint undoes the error of a query that has joined, so the transaction commits.
  [
    nest(
      'transaction',
      lock(['a'], false, { do: 'retry', step: nest('transaction', WRITE, duplicate('client', false)) }),
    ),
  ],
];

const [SAVE, FAILING_SAVE]: readonly Step[] = [
  { do: 'save', fails: false },
  { do: 'save', fails: true },
];
const STREAMING: Step = { do: 'call', keys: ['a'], transaction: true, streams: true, body: [] };

/** The same for the steps of TypeORM. */
export const RARE_TYPEORM_PROGRAMS: readonly Program[] = [
  // The error of a `save()` is caught after its writes, or never seen.
  [lock(['a'], true, nest('catch', FAILING_SAVE)), lock(['b'], true, nest('forget', FAILING_SAVE))],
  // A query runner is rolled back beside one that commits, and beside a `save()`.
  [lock(['a'], true, all([nest('catch', nest('runner', SAVE, THROW))], [nest('runner', SAVE)], [SAVE]))],
  // A stream reads in a snapshot that is older than the last holder.
  [nest('runner', { do: 'read' }, { do: 'pause', ms: 50 }, STREAMING), lock(['a'], true)],
];
