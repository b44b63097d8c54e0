import * as fc from 'fast-check';

/** One statement inside a transaction that takes no lock. */
export type Step =
  /** `own` is the handle that its transaction or savepoint was given. `outer` is that of the outermost transaction. */
  | { readonly do: 'write'; readonly through: 'own' | 'outer' | 'object' }
  /** `duplicate` is a write that the database refuses. */
  | { readonly do: 'read' | 'duplicate' | 'throw' }
  /** `callback` runs in another async context, as the listener of a stream does. */
  | { readonly do: 'nest' | 'catch' | 'callback'; readonly body: Body }
  /** Starts a write through the outer handle, which waits until the nested transaction around it has ended. Its caller awaits it then. */
  | { readonly do: 'write afterwards' }
  /** Starts a write through its own handle, which waits until the outermost transaction has ended. */
  | { readonly do: 'write too late' }
  /** Awaits all branches, and then throws the first error. */
  | { readonly do: 'all'; readonly branches: readonly Body[] }
  /** `Promise.all` of two writes and an error. */
  | { readonly do: 'burst' };

export type Body = readonly Step[];

/** @param isParallel - whether steps run side by side. Otherwise each is awaited before the next. */
export function programsOf(isParallel: boolean): fc.Arbitrary<Body> {
  const step = <Kind extends Step['do']>(...kinds: Kind[]) => fc.record({ do: fc.constantFrom(...kinds) });
  const write = (...through: ('own' | 'outer' | 'object')[]) =>
    fc.record({ do: fc.constant('write' as const), through: fc.constantFrom(...through) });
  /** In a callback, only the handle shows where a query belongs. */
  const inCallback = fc.array(fc.oneof(write('own', 'own', 'object'), step('read', 'throw')), {
    minLength: 1,
    maxLength: 2,
  });
  const leaf: fc.Arbitrary<Step> = fc.oneof(
    { weight: 5, arbitrary: write('own', 'own', 'outer', 'object') },
    { weight: 3, arbitrary: step('read', 'throw', 'throw') },
    { weight: 2, arbitrary: fc.record({ do: fc.constant('callback' as const), body: inCallback }) },
    {
      weight: 3,
      arbitrary: isParallel ? step('burst', 'read') : step('duplicate', 'write afterwards', 'write too late'),
    },
  );
  const body = (depth: number): fc.Arbitrary<Body> => {
    if (depth === 0) return fc.array(leaf, { maxLength: 3 });
    const inner = body(depth - 1);
    const nest = fc.record({ do: fc.constant('nest' as const), body: inner });
    const all = fc.record({
      do: fc.constant('all' as const),
      branches: fc.array(inner, { minLength: 2, maxLength: 3 }),
    });
    return fc.array(
      fc.oneof(
        { weight: 3, arbitrary: leaf },
        { weight: 1, arbitrary: nest },
        { weight: 3, arbitrary: nest.map((each): Step => ({ do: 'catch', body: [each] })) },
        { weight: 1, arbitrary: fc.record({ do: fc.constant('catch' as const), body: inner }) },
        { weight: isParallel ? 3 : 0, arbitrary: all },
      ),
      { minLength: 1, maxLength: 3 },
    );
  };
  return body(3);
}

const WRITE: Step = { do: 'write', through: 'own' };
const caught = (...body: Step[]): Step => ({ do: 'catch', body: [{ do: 'nest', body }] });

/** Each run of awaited programs begins with these. */
export const KNOWN_PROGRAMS: readonly Body[] = [
  [WRITE, caught({ do: 'callback', body: [WRITE] }, { do: 'throw' }), WRITE],
  [WRITE, caught({ do: 'duplicate' }), WRITE],
  [caught({ do: 'write afterwards' }, { do: 'throw' })],
  [caught(WRITE), { do: 'write', through: 'object' }, { do: 'write too late' }],
];
