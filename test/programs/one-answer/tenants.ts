/** Programs of one transactional call whose parts choose tenants, and read the invoices that they may see. */
import * as fc from 'fast-check';
import type { Setup } from './setups';

/** How the database tells its tenants apart. */
export const TENANCIES = [
  'a setting and a bypass',
  'a role alone',
  'a role and a bypass',
  'a schema',
] as const;

export type Tenancy = (typeof TENANCIES)[number];

/** A policy names `admin`, so it is a bypass, too. */
export type Setting =
  | { readonly do: 'set'; readonly name: 'tenant'; readonly value: 'a' | 'b' }
  | { readonly do: 'set'; readonly name: 'bypass'; readonly value: 'on' | 'admin' | '' };

export interface Part {
  /** A `runner` has no transaction. It sets the role of its session, and resets it at its end. */
  readonly do: 'call' | 'transaction' | 'runner';
  /** Its first statement. A nested call without one works for its caller, and an outermost one is a job. */
  readonly chooses: Setting | undefined;
  /** Whether a start hook sends that statement, for the async context that the part runs in. */
  readonly byHook: boolean;
  readonly body: readonly Step[];
  /** Its caller catches that. */
  readonly throws: boolean;
}

/** A `write` names the invoices, and changes none. */
export type Step = { readonly do: 'read' } | { readonly do: 'write' } | Setting | Part;

const READ = fc.record({ do: fc.constant('read') });
const WRITE = fc.record({ do: fc.constant('write') });
const TENANT = fc.record({
  do: fc.constant('set'),
  name: fc.constant('tenant'),
  value: fc.constantFrom('a', 'a', 'b'),
});
const bypass = (...values: ('on' | 'admin' | '')[]) =>
  fc.record({ do: fc.constant('set'), name: fc.constant('bypass'), value: fc.constantFrom(...values) });

export function tenantsOf(tenancy: Tenancy): fc.Arbitrary<Part> {
  const hasBypass = tenancy.includes('bypass');
  const choice = hasBypass ? fc.oneof(TENANT, TENANT, bypass('on', 'on', 'on', 'admin')) : TENANT;
  const setting = hasBypass ? fc.oneof(TENANT, bypass('on', 'admin'), bypass('on', '')) : TENANT;

  function part(kind: Part['do'], depth: number): fc.Arbitrary<Part> {
    const isRunner = kind === 'runner';
    const kinds: Part['do'][] = isRunner ? [] : ['call', 'transaction', 'transaction'];
    if (tenancy === 'a role alone') kinds.push('runner', 'runner');
    const own = isRunner ? READ : fc.oneof(READ, WRITE, setting, setting, setting);
    const inner = depth === 0 ? own : fc.oneof(...kinds.map((each) => part(each, depth - 1)));
    const upToOne = (step: fc.Arbitrary<Step>, minLength = 0) => fc.array(step, { minLength, maxLength: 1 });
    return fc.record({
      do: fc.constant(kind),
      chooses: kind === 'call' ? fc.option(choice, { nil: undefined, freq: 4 }) : choice,
      byHook: isRunner ? fc.constant(false) : fc.constantFrom(false, false, true),
      body: fc
        .tuple(upToOne(own), upToOne(inner, Number(depth === 2)), upToOne(fc.oneof(own, inner)))
        .map((steps): Step[] => [...steps.flat(), { do: 'read' }]),
      throws: fc.constantFrom(false, false, false, true),
    });
  }

  return part('call', 2).map((call) => ({ ...call, throws: false }));
}

/** A part as a setup's users have to write it. */
export interface Fitted extends Omit<Part, 'body'> {
  readonly body: readonly (Exclude<Step, Part> | Fitted)[];
  /** Whether it works for its caller, so that it would run in that one's transaction without the library. */
  readonly isHelper: boolean;
  /** Whether its hook first reads a table that the role of no tenant may read. */
  readonly looksUp: boolean;
}

/** What a part has while its steps run. */
interface State {
  /** What the start hook has chosen last. */
  readonly ofHook?: string | undefined;
  readonly isInTransaction: boolean;
  /** Its own, or that of the code around it. */
  tenant?: string | undefined;
  hasOwnTenant: boolean;
  /** Whether only hooks have chosen so far. */
  looksUp: boolean;
}

/** Each step of the answer is a new object. */
export function fitted(part: Part, setup: Setup, around?: State): Fitted {
  const joins = setup.differs('has a transaction() that joins');
  let kind = part.do === 'runner' && setup.differs('has no query runners') ? 'transaction' : part.do;
  // It would be a savepoint of the ORM, which keeps its settings.
  if (joins && around?.isInTransaction === true) kind = 'call';
  const hasHook =
    !setup.differs('has no start hook') &&
    (kind === 'call' || !setup.differs('runs its start hook only for calls'));
  const { chooses } = part;
  const byHook = part.byHook && hasHook && chooses !== undefined;
  const mayJoin = around !== undefined && (kind === 'call' || joins);
  // A hook with nothing new to say leaves a call its caller's tenant.
  const isSilent = chooses === undefined || (byHook && mayJoin && chooses.value === around.ofHook);
  const isHelper = mayJoin && (isSilent || chooses.value === around.tenant);
  const looksUp = byHook && kind === 'call' && around?.looksUp !== false;
  const state: State = {
    looksUp,
    ofHook: byHook ? chooses.value : around?.ofHook,
    isInTransaction: kind === 'transaction' || around?.isInTransaction === true,
    tenant: !isSilent && chooses.name === 'tenant' ? chooses.value : around?.tenant,
    hasOwnTenant: isHelper ? around.hasOwnTenant : chooses?.name === 'tenant',
  };
  const ofHook = byHook ? state.tenant : undefined;
  const body = part.body.flatMap((step): Fitted['body'] => {
    if (step.do === 'read' || step.do === 'write') return [{ ...step }];
    if (step.do !== 'set') return [fitted(step, setup, state)];
    state.looksUp = false;
    // Code without a tenant of its own has its caller's when its bypass ends.
    if (step.name === 'bypass') return step.value === '' && !state.hasOwnTenant ? [] : [{ ...step }];
    // It would become a helper halfway.
    if (mayJoin && !isHelper && step.value === around.tenant) return [];
    Object.assign(state, { tenant: step.value, hasOwnTenant: true });
    return [{ ...step }];
  });
  if (mayJoin && !part.throws && state.tenant !== ofHook) around.tenant = state.tenant;
  if (mayJoin) around.looksUp &&= state.looksUp;
  return { ...part, do: kind, chooses: isSilent ? undefined : chooses, byHook, isHelper, looksUp, body };
}
