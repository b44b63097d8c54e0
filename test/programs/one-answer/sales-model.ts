/** What the manual promises for a program of `sales.ts`. It knows no client, only the table of differences. */
import type { Body, Form, Key, Step } from './sales';
import type { Setup } from './setups';

/** Why a step may fail. Any other error is a fault, so a false refusal is one, too. */
export const CAUSES = {
  'the program throws': /^Thrown/m,
  // TypeORM has errors of its own for a transaction that the library has ended.
  'a lock is lost': /^(LockLost|QueryRunnerProviderAlreadyReleased|TransactionNotStarted)Error/m,
  'PostgreSQL has aborted the transaction':
    /transaction (is|was) aborted|25P02|division by zero|rolled back/i,
  'the lock would end before the commit': /begun before its lock|whose commit the library can't see/,
};

export type Cause = keyof typeof CAUSES;

/** Undefined where the manual leaves it open, or a race decides. */
type Verdict = boolean | undefined;

/** A call, a transaction or a savepoint. */
interface Scope {
  readonly step: Extract<Step, { do: 'call' | 'transaction' }>;
  /** Whether its failure undoes the writes inside it. */
  readonly isLevel: boolean;
  hasFailed?: boolean;
  hasEnded?: boolean;
  /** It fails at its end, whatever its code catches. */
  deferredError?: Cause | undefined;
}

interface Event {
  readonly step: Step;
  readonly around: readonly Scope[];
}

class Failure extends Error {
  /** @param isThrown - whether it is the program's own error */
  constructor(readonly isThrown = false) {
    super();
  }
}

const keyOf = ({ step }: Scope) => (step.do === 'call' ? step.key : undefined);
const keeps = ({ step }: Scope) => step.do === 'call' && step.keeps === true;
const isUndone = (around: readonly Scope[]) => around.some((each) => each.isLevel && each.hasFailed);

export class SalesModel {
  /** The steps that run. The others come after an error, or nothing is promised for them at their place. */
  readonly steps = new Set<Step>();
  /** The transactions whose commit PostgreSQL answers with a rollback. Clients differ in whether they reject then. */
  readonly aborted = new Set<Step>();
  /** The statements that no cause may fail. */
  readonly harmless = new Set<Step>();
  /** The failing queries that are writes. Those are all outside transactions. */
  readonly failedWrites = new Set<Step>();
  readonly causes = new Set<Cause>();
  readonly succeeds: boolean;

  private readonly sales: Event[] = [];
  private readonly listeners: (Event & { readonly sender: Scope | undefined })[] = [];
  private readonly hooks: Event[] = [];
  /** For each job, the earlier sales that are not committed when it may start. */
  private readonly jobs = new Map<Step, readonly Event[]>();

  constructor(
    private readonly program: Body,
    private readonly setup: Setup,
    private readonly isPostgres: boolean,
  ) {
    this.succeeds = this.attempt(() => this.body(program, [])) === undefined;
  }

  /** For a sale, or the event of a listener. */
  isStored(step: Step): Verdict {
    const sale = this.sales.find((each) => each.step === step);
    if (sale !== undefined) return !isUndone(sale.around);
    const listener = this.listeners.find((each) => each.step === step);
    if (listener === undefined) return step.do === 'sell' ? false : undefined;
    const mayBeLate =
      listener.sender === undefined &&
      formOf(listener.around) !== undefined &&
      this.setup.differs('keeps a listener in the transaction of its sender');
    return mayBeLate || listener.around.some(({ hasFailed }) => hasFailed) ? undefined : true;
  }

  isAnnounced(step: Step): Verdict {
    const { around } = this.hooks.find((each) => each.step === step) ?? {};
    if (around === undefined) return undefined;
    // The library doesn't see a transaction that only a closure has, nor one of the request outside all calls.
    const seen = around.filter((each) => each.step.do === 'call' || this.isSeen(each, around));
    // A transaction that has written nothing may commit although a lock around it is lost.
    const mayCommit = (level: Scope) =>
      level.deferredError === 'a lock is lost' && !this.sales.some((sale) => sale.around.includes(level));
    if (isUndone(seen.filter((each) => !mayCommit(each)))) return false;
    return around.some(({ hasFailed }) => hasFailed) ? undefined : true;
  }

  mayMiss(job: Step, sale: Step): boolean {
    return this.jobs.get(job)?.some(({ step }) => step === sale) ?? true;
  }

  private isSeen(level: Scope, around: readonly Scope[]): boolean {
    const hasCall = around.slice(around.indexOf(level)).some((each) => each.step.do === 'call');
    const form = formOf(around);
    return (
      form === 'lock' ||
      form === 'callback' ||
      (form === 'argument' &&
        hasCall &&
        !this.setup.differs("can't keep a lock in a transaction without a callback"))
    );
  }

  private attempt(work: () => void): Failure | undefined {
    try {
      work();
      return undefined;
    } catch (error) {
      if (error instanceof Failure) return error;
      throw error;
    }
  }

  private fail(cause: Cause): never {
    this.causes.add(cause);
    throw new Failure(cause === 'the program throws');
  }

  private spoil(cause: Cause, ...scopes: (Scope | undefined)[]): void {
    this.causes.add(cause);
    for (const scope of scopes) if (scope !== undefined) scope.deferredError ??= cause;
  }

  private body(body: Body, around: readonly Scope[]): void {
    for (const step of body) {
      if (!this.isPromised(step, around)) continue;
      this.steps.add(step);
      this.step(step, around);
    }
  }

  private isPromised(step: Step, around: readonly Scope[]): boolean {
    const levels = around.filter(({ isLevel }) => isLevel);
    // The rollback of a savepoint, or a failed query, may take along what a listener does beside it.
    const hasListener = this.listeners.some(({ sender }) => sender?.hasEnded !== false);
    if (step.do === 'throw') return !hasListener || levels.length < 2;
    if (step.do === 'abandon')
      return (
        !hasListener &&
        formOf(around) === 'lock' &&
        around.at(-1)?.isLevel === true &&
        !around.some((each) => each.deferredError ?? keeps(each))
      );
    // Clients differ in what they do if a savepoint of their own can't be released.
    if (step.do === 'fail') return !hasListener && (levels.length < 2 || levels.at(-1)?.step.do === 'call');
    // They also differ in their errors for what follows a failed query.
    const isAborted = levels.some(
      ({ deferredError }) => deferredError === 'PostgreSQL has aborted the transaction',
    );
    if (isAborted && ['transaction', 'emit', 'look'].includes(step.do)) return false;
    if (step.do === 'call' && levels.at(0)?.deferredError === 'a lock is lost')
      return !this.setup.differs('keeps the other locks of a transaction that has lost one');
    if (step.do === 'emit' && levels.at(0)?.step.do === 'transaction')
      return (
        !this.setup.differs('sees which tables a lock has written') ||
        !JSON.stringify(this.program).includes('"function"')
      );
    if (step.do !== 'lose') return true;
    const holder = holderOf(around);
    const hasStored = (sale: Event) =>
      sale.around.includes(holder) &&
      !isUndone(sale.around) &&
      sale.around.every((each) => !each.isLevel || each.hasEnded);
    return (
      !hasListener &&
      keyOf(holder) !== 'many' &&
      // Its write would have two reasons to be refused.
      (formOf(around) !== 'closure' || !around.slice(around.indexOf(levels[0])).some(keyOf)) &&
      !this.causes.has('a lock is lost') &&
      !around.some(({ deferredError }) => deferredError) &&
      // After the first write, no lease can prevent a lost update.
      !this.sales.some(hasStored)
    );
  }

  private step(step: Step, around: readonly Scope[]): void {
    const levels = around.filter(({ isLevel }) => isLevel);
    const [transaction] = levels as (Scope | undefined)[];
    switch (step.do) {
      case 'call':
        if (this.isUnkept(step.key, around)) this.fail('the lock would end before the commit');
        return this.scope(step, step.transaction, around);
      case 'transaction':
        return this.scope(step, true, around);
      case 'catch':
        return void this.attempt(() => this.body(step.body, around));
      case 'abandon':
        this.sales.push({ step, around });
        return this.fail('the program throws');
      case 'throw':
        return this.fail('the program throws');
      case 'sell':
        this.body(step.body, around);
        return this.write(step, around);
      case 'look':
        return void (around.some(({ deferredError }) => deferredError) || this.harmless.add(step));
      case 'fail':
        if (transaction === undefined) this.failedWrites.add(step);
        else if (this.isPostgres) {
          const level = formOf(around) === 'closure' ? transaction : levels.at(-1);
          this.spoil('PostgreSQL has aborted the transaction', level, levels.at(-1));
          if (level?.step.do === 'transaction') this.aborted.add(level.step);
        }
        return;
      case 'lose':
        return this.spoil('a lock is lost', holderOf(around), transaction);
      case 'emit': {
        const sender = around.find((each) => keyOf(each) === step.key);
        if (sender !== undefined) sender.hasEnded = false;
        return void this.listeners.push({ step, around, sender });
      }
      case 'afterCommit':
        return void this.hooks.push({ step, around });
      case 'job': {
        const isEarly = transaction !== undefined && formOf(around) !== 'lock';
        return void this.jobs.set(
          step,
          this.sales.filter((sale) => isEarly && sale.around.includes(transaction)),
        );
      }
    }
  }

  private isUnkept(key: Key, around: readonly Scope[]): boolean {
    return (
      formOf(around) === 'argument' &&
      this.setup.differs("can't keep a lock in a transaction without a callback") &&
      key !== 'many' &&
      !around.some((each) => keyOf(each) === key)
    );
  }

  private scope(step: Scope['step'], isLevel: boolean, around: readonly Scope[]): void {
    const scope: Scope = { step, isLevel };
    const failure = this.attempt(() => this.body(step.body, [...around, scope]));
    const isKept = failure?.isThrown === true && keeps(scope);
    scope.hasEnded = true;
    scope.hasFailed = (failure !== undefined && !isKept) || scope.deferredError !== undefined;
    if (this.aborted.has(step)) return;
    // The listed error counts as a return, so the caller learns why the commit has failed.
    if (scope.hasFailed && (isKept || failure === undefined)) throw new Failure();
    if (failure !== undefined) throw failure;
  }

  private write(step: Step, around: readonly Scope[]): void {
    const lost = around.find(({ deferredError }) => deferredError === 'a lock is lost');
    if (lost !== undefined) this.fail('a lock is lost');
    if (formOf(around) === 'closure') {
      const begin = around.findIndex(({ isLevel }) => isLevel);
      const hasOwnLock = (call: Scope) =>
        keyOf(call) !== undefined &&
        keyOf(call) !== 'many' &&
        call === around.find((each) => keyOf(each) === keyOf(call));
      const late = around.slice(begin).filter(hasOwnLock);
      if (late.length > 0) {
        this.spoil('the lock would end before the commit', around[begin], ...late);
        this.fail('the lock would end before the commit');
      }
    }
    this.sales.push({ step, around });
  }
}

/** The outermost call with the key of the innermost. */
function holderOf(around: readonly Scope[]): Scope {
  const key = around.map(keyOf).findLast(Boolean);
  return around.find((each) => keyOf(each) === key) as Scope;
}

/** How the transaction around a step was begun. */
function formOf(around: readonly Scope[]): Form | 'lock' | undefined {
  const { step } = around.find(({ isLevel }) => isLevel) ?? {};
  return step && (step.do === 'call' ? 'lock' : step.form);
}
