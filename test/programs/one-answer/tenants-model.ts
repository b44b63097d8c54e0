/** Where the manual lets the library refuse a program of `tenants.ts`. What its queries see comes from a run without the library. */
import type { Setup } from './setups';
import type { Fitted, Setting, Step } from './tenants';

export const RULES = {
  'nested code has left a setting changed': /a nested transaction or call has changed/,
  'nested code has only some settings of its own': /and still has the \S+ of the method/,
  'a read on a second connection would miss a write of its lock':
    /may have written that table under the same lock/,
  'a second connection would wait for the rows of a lock': /it belongs to a second transaction/,
  "a runner has replaced another's role": /shares the call's connection/,
};

export type Rule = keyof typeof RULES;

const BESIDE = {
  read: 'a read on a second connection would miss a write of its lock',
  write: 'a second connection would wait for the rows of a lock',
} as const;

interface Value {
  readonly value: string;
  readonly byHook?: boolean;
  /** Whether nested code has left it, and may have meant it for itself. */
  readonly isLeft?: boolean;
}

interface Level {
  /** Whether it would have had a connection of its own. */
  readonly standsAlone: boolean;
  readonly own: Map<Setting['name'], Value>;
  readonly part: Fitted;
}

/** The rules by which each step may be refused. */
export function rulesOf(program: Fitted, setup: Setup): Map<Step, readonly Rule[]> {
  const rules = new Map<Step, readonly Rule[]>();
  // Each part then has a connection of its own.
  const isAlone = setup.differs('has no transactional calls');
  /** The connections that have a write under a lock which was taken in their transaction. */
  const writers = new Set<Level>();
  const valueOf = (levels: readonly Level[], name: Setting['name']) =>
    levels.findLast(({ own }) => own.has(name))?.own.get(name);

  /** Whether a level has set one setting, and has the other from the code around it. */
  function inherits(levels: readonly Level[], position: number): boolean {
    const [outer, inner] = [levels.slice(0, position), levels.slice(position)];
    const [tenant, bypass] = [valueOf(inner, 'tenant'), valueOf(inner, 'bypass')];
    if (tenant !== undefined && bypass === undefined) {
      const { value = '', byHook } = valueOf(outer, 'bypass') ?? {};
      const ofMethod =
        valueOf(
          outer.filter((each) => !each.standsAlone),
          'bypass',
        )?.value ?? '';
      const isAsOfHook = levels.some(({ part }) => part.byHook && part.chooses?.value === tenant.value);
      const isByHand = !byHook && !isAsOfHook;
      const staysOutside = value === 'on' && isByHand && inner[0].standsAlone;
      return ofMethod !== '' || (value !== '' && !staysOutside);
    }
    // Code may turn a switch on by hand, and keep its caller's tenant.
    const isChoice = bypass !== undefined && (bypass.value !== 'on' || inner.some(({ part }) => part.byHook));
    return isChoice && tenant === undefined && valueOf(outer, 'tenant') !== undefined;
  }

  function run(part: Fitted, outer: readonly Level[]): void {
    const joins = part.do === 'call' || setup.differs('has a transaction() that joins');
    const level: Level = { standsAlone: !joins, own: new Map(), part };
    const levels = [...outer, level];
    if (part.do === 'runner') {
      const isOfOther = ({ own, part: other }: Level) =>
        own.has('tenant') && (other.do !== 'runner' || other.chooses?.value !== part.chooses?.value);
      if (!isAlone && outer.some(isOfOther)) rules.set(part, ["a runner has replaced another's role"]);
    }
    const { chooses, byHook } = part;
    const isAsBefore = joins && byHook && chooses && valueOf(outer, chooses.name)?.value === chooses.value;
    if (chooses && !isAsBefore) level.own.set(chooses.name, { value: chooses.value, byHook });
    for (const step of part.body) {
      if (step.do === 'set') level.own.set(step.name, { value: step.value });
      else if ('body' in step) run(step, levels);
      else if (isAlone) {
        const own = levels.findLastIndex((each) => !each.part.isHelper);
        const isBeside = levels.slice(0, own).some((each) => writers.has(each));
        if (isBeside && setup.differs('sees which tables a lock has written'))
          rules.set(step, [BESIDE[step.do]]);
        if (step.do === 'write' && own < levels.length - 1) writers.add(levels[own]);
      } else {
        // A transaction inside another may begin with the settings of the method.
        const own = levels.findLastIndex((each) => each.standsAlone);
        const views = [levels, levels.filter((each, position) => position >= own || !each.standsAlone)];
        const isLeft = views.some(
          (view) => valueOf(view, 'tenant')?.isLeft || valueOf(view, 'bypass')?.isLeft,
        );
        const isMixed = levels.some((_, position) => position > 0 && inherits(levels, position));
        rules.set(step, [
          ...(isLeft ? (['nested code has left a setting changed'] as const) : []),
          ...(isMixed ? (['nested code has only some settings of its own'] as const) : []),
          ...levels.flatMap((each) => rules.get(each.part) ?? []),
        ]);
      }
    }
    if (!joins || part.throws) return;
    for (const [name, last] of level.own) {
      const before = valueOf(outer, name);
      if (!last.byHook && (last.value !== (before?.value ?? '') || before?.isLeft))
        outer.at(-1)?.own.set(name, { value: last.value, isLeft: true });
    }
  }

  run(program, []);
  return rules;
}
