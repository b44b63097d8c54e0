import { randomUUID } from 'node:crypto';
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import { afterCommit, outsideLocks } from 'nestjs-distributed-lock';
import type { EntityManager } from 'typeorm';
import { eventually } from '../support/eventually';
import { BatchedMethods, type Application } from './applications';
import type { Body, Key, Program, Step } from './program';

/** A call or transaction, and what its caller saw. */
interface Scope {
  readonly kind: 'plain call' | 'transactional call' | 'transaction';
  hasFailed: boolean;
  /** Whether the work of a transaction has ended. */
  hasEnded?: boolean;
}

/** Where a step runs. */
interface Place {
  readonly application: Application;
  readonly manager?: EntityManager;
  /** All scopes around it. */
  readonly around: readonly Scope[];
  /** Those whose failure must undo its writes. */
  readonly bound: readonly Scope[];
  /** Whether a step of its request has thrown. Until then, nothing in the request may fail. */
  readonly request: { hasThrown: boolean };
}

/** What one call brings to a run of its method. */
interface Part {
  readonly place: Place;
  readonly body: Body;
  run(parts: readonly Part[]): Promise<void>;
}

/** What begins after the end of the application's own transaction is no part of it. */
function boundNow({ bound }: Place): readonly Scope[] {
  return bound.filter(({ hasEnded }) => hasEnded !== true);
}

class Thrown extends Error {}

/** Runs one program, and checks the promise against the stored rows. */
export class ProgramRun {
  private readonly book = randomUUID();
  private readonly writes: { readonly place: Place; hasFailed: boolean }[] = [];
  private readonly hooks: { readonly place: Place; runs: number }[] = [];
  private readonly holders = new Set<Key>();
  private readonly pending: Promise<unknown>[] = [];
  private readonly faults: string[] = [];

  constructor(private readonly applications: readonly [Application, Application]) {}

  /** Resolves to the broken promises. */
  async run(program: Program): Promise<readonly string[]> {
    program.forEach((step, index) => {
      const application = this.applications[index % 2 === 0 ? 0 : 1];
      void this.branch([step], { application, around: [], bound: [], request: { hasThrown: false } });
    });
    await this.ended();
    const isDue = ({ place }: { place: Place }) => !place.around.some(({ hasFailed }) => hasFailed);
    await eventually('afterCommit has run', () => this.hooks.filter(isDue).every(({ runs }) => runs > 0));
    await this.ended();
    await this.check();
    return this.faults;
  }

  private async ended(): Promise<void> {
    while (this.pending.length > 0) await Promise.all(this.pending.splice(0));
  }

  /** Starts steps that may outlive their caller. */
  private branch(body: Body, place: Place): Promise<void> {
    const running = this.body(body, place);
    this.pending.push(running.catch(() => undefined));
    return running;
  }

  private async body(body: Body, place: Place): Promise<void> {
    try {
      for (const step of body) await this.step(step, place);
    } catch (error) {
      const { code } = error as { code?: string };
      // MariaDB may find a deadlock between its gap locks under REPEATABLE READ. The call says so.
      // So does a call whose key is in use on the connection of a transaction around its own.
      if (
        /Deadlock found|a transaction around this one/.test(
          `${String(error)} ${String((error as Error).cause)}`,
        )
      )
        place.request.hasThrown = true;
      else if (
        !place.request.hasThrown ||
        code === 'LOCK_BUSY' ||
        code === 'LOCK_STALE' ||
        error instanceof TypeError
      ) {
        this.faults.push(`failed without cause: ${String(error)}`);
      }
      throw error;
    }
  }

  private async step(step: Step, place: Place): Promise<unknown> {
    const { application, manager } = place;
    const outside = { application, around: [], bound: [], request: { hasThrown: false } };
    switch (step.do) {
      case 'write':
        return this.write(place, (id) => `INSERT INTO notes VALUES ('${this.book}', ${id})`);
      case 'read':
        return application.rows("SELECT id FROM notes WHERE book = ''", manager);
      case 'pause':
        return step.ms === 0 ? nextTurn() : sleep(step.ms);
      case 'throw':
        place.request.hasThrown = true;
        throw new Thrown();
      case 'catch':
        return this.body(step.body, place).catch(() => undefined);
      case 'all':
        return Promise.all(step.branches.map((body) => this.branch(body, place)));
      case 'forget': {
        // Such as a listener of an event, which gets no manager.
        const bound = place.bound.filter(({ kind }) => kind !== 'transaction');
        return void this.branch(step.body, { ...place, manager: undefined, bound });
      }
      case 'outsideLocks':
        return void outsideLocks(() => this.branch([{ do: 'write' }], outside));
      case 'afterCommit': {
        const hook = { place, runs: 0 };
        this.hooks.push(hook);
        return afterCommit(() => {
          hook.runs += 1;
          return this.branch([{ do: 'write' }], outside);
        });
      }
      case 'transaction':
        return this.scope('transaction', place, (inner, scope) =>
          application.transaction(
            (own) =>
              this.branch(step.body, { ...inner, manager: own }).finally(() => (scope.hasEnded = true)),
            manager,
          ),
        );
      case 'call':
        return this.call(step, place, step.body, (part, keys) =>
          application.locks.run(keys, () => part.run([part]), { transaction: step.transaction }),
        );
      case 'batch': {
        const methods = application.module.get(BatchedMethods);
        const batched = async (part: Part, keys: readonly string[]): Promise<void> => {
          // Only calls of one request share a run, because an error of one fails the others.
          const own = await methods[step.transaction ? 'transactional' : 'plain'](
            keys.join(' '),
            place.request,
            [part],
          );
          if (own.length !== 1 || own[0] !== part) this.faults.push('a call got the results of another');
        };
        const calls = step.bodies.map((body) => this.call(step, place, body, batched));
        this.pending.push(Promise.allSettled(calls));
        return Promise.all(calls);
      }
    }
  }

  private call(
    { keys, transaction }: Extract<Step, { do: 'call' | 'batch' }>,
    place: Place,
    body: Body,
    locked: (part: Part, keys: readonly string[]) => Promise<void>,
  ): Promise<void> {
    const isTransactional = transaction || place.application.setup.strategy === 'typeormLock';
    const outermost = place.around.length === 0 ? keys : [];
    const run = async (parts: readonly Part[]): Promise<void> => {
      if (outermost.some((key) => this.holders.has(key))) this.faults.push('two holders ran side by side');
      for (const key of outermost) this.holders.add(key);
      try {
        for (const part of parts) for (const key of keys) await this.count(key, part.place);
        for (const part of parts) await this.body(part.body, part.place);
      } finally {
        for (const key of outermost) this.holders.delete(key);
      }
    };
    return this.scope(isTransactional ? 'transactional call' : 'plain call', place, (inner) =>
      locked(
        { place: isTransactional ? { ...inner, manager: undefined } : inner, body, run },
        keys.map((key) => `${key}:${this.book}`),
      ),
    );
  }

  private async scope(
    kind: Scope['kind'],
    place: Place,
    run: (inner: Place, scope: Scope) => Promise<void>,
  ): Promise<void> {
    const scope = { kind, hasFailed: false };
    const outer = boundNow(place);
    const bound = kind === 'plain call' ? outer : [...outer, scope];
    await run({ ...place, around: [...place.around, scope], bound }, scope).catch((error: unknown) => {
      scope.hasFailed = true;
      throw error;
    });
  }

  /** Loses updates unless calls take turns, and read only what stays. */
  private async count(key: Key, place: Place): Promise<void> {
    const book = `${key}:${this.book}`;
    const { length } = await place.application.rows(
      `SELECT id FROM entries WHERE book = '${book}'`,
      place.manager,
    );
    await this.write(place, (id) => `INSERT INTO entries VALUES ('${book}', ${id}, ${length})`);
  }

  private async write(place: Place, sql: (id: number) => string): Promise<void> {
    const write = { place: { ...place, bound: boundNow(place) }, hasFailed: true };
    await place.application.query(sql(this.writes.push(write) - 1), place.manager);
    write.hasFailed = false;
  }

  private async check(): Promise<void> {
    const { book, faults } = this;
    // A hook of a call that has failed after its commit may still come.
    const writes = [...this.writes];
    const rows = await this.applications[0].rows(
      `SELECT book, id, number FROM entries WHERE book IN ('a:${book}', 'b:${book}')
       UNION ALL SELECT book, id, 0 FROM notes WHERE book = '${book}' ORDER BY number`,
    );
    for (const key of ['a', 'b']) {
      const numbers = rows
        .filter((row) => row['book'] === `${key}:${book}`)
        .map((row) => Number(row['number']));
      if (numbers.some((number, index) => number !== index)) faults.push(`${key} counted ${numbers.join()}`);
    }
    const isUndone = (scopes: readonly Scope[]) =>
      scopes.some(({ kind, hasFailed }) => hasFailed && kind !== 'plain call');
    writes.forEach(({ place, hasFailed }, id) => {
      const isStored = rows.some((row) => Number(row['id']) === id);
      if (isStored && (hasFailed || isUndone(place.bound)))
        faults.push(`write ${id} of a failed call is stored`);
      if (!isStored && !hasFailed && !isUndone(place.around)) faults.push(`write ${id} is lost`);
    });
    for (const { place, runs } of this.hooks) {
      if (runs > (isUndone(place.bound) ? 0 : 1)) faults.push('afterCommit ran after a rollback, or twice');
    }
  }
}
