import { AsyncResource } from 'node:async_hooks';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import type { Client, Nesting } from './clients';
import type { Body, Step } from './program';

/** The row that each `duplicate` collides with. */
export const FIRST_ROW = "INSERT INTO notes VALUES ('b', 'first')";

/** A transaction or savepoint. */
interface Scope {
  readonly handle: unknown;
  readonly outer: Scope | undefined;
  /** Called and awaited when it has ended. */
  readonly afterwards: (() => Promise<unknown>)[];
  hasFailed: boolean;
}

class Thrown extends Error {}

/** Runs one program on one client. Each step is named by its path in the program, so two runs can be compared. */
export class ProgramRun {
  /** The error of each query and transaction that has failed. */
  readonly errors: Record<string, string> = {};
  private readonly writes = new Map<string, Scope>();
  /** The async context of the test. */
  private readonly elsewhere = new AsyncResource('elsewhere');

  constructor(
    private readonly client: Client,
    private readonly nesting: Nesting,
  ) {}

  async run(program: Body): Promise<void> {
    await this.scope('', undefined, program, (work) => this.client.transaction(work)).catch(() => undefined);
  }

  /** Whether these are the rows that the program has asked for, and only the program's own errors came. */
  isRight(rows: readonly string[]): boolean {
    const stays = (scope: Scope | undefined): boolean =>
      scope === undefined || (!scope.hasFailed && stays(scope.outer));
    const wanted = [...this.writes].filter(([, scope]) => stays(scope)).map(([path]) => path);
    return (
      String(wanted.sort()) === String(rows) &&
      Object.values(this.errors).every((error) => error === 'Thrown')
    );
  }

  private async scope(
    path: string,
    outer: Scope | undefined,
    body: Body,
    begin: (work: (handle: unknown) => Promise<void>) => Promise<unknown>,
  ): Promise<void> {
    let scope: Scope | undefined;
    const work = (handle: unknown) =>
      this.body(body, path, (scope = { handle, outer, afterwards: [], hasFailed: false }));
    try {
      await this.noted(`${path} ends`, begin(work));
    } catch (error) {
      if (scope !== undefined) scope.hasFailed = true;
      throw error;
    } finally {
      for (const next of scope?.afterwards ?? []) await next().catch(() => undefined);
    }
  }

  private async body(body: Body, path: string, scope: Scope): Promise<void> {
    for (const [index, step] of body.entries()) await this.step(step, `${path}${index}`, scope);
  }

  private async step(step: Step, path: string, scope: Scope): Promise<unknown> {
    const { client } = this;
    const outermost = outermostOf(scope);
    switch (step.do) {
      case 'write':
        return this.write(
          path,
          scope,
          (step.through === 'outer' ? outermost : scope).handle,
          step.through === 'object',
        );
      case 'read':
        return this.noted(path, client.query(scope.handle, 'SELECT count(*) AS n FROM notes'));
      case 'duplicate':
        return this.noted(path, client.query(scope.handle, FIRST_ROW));
      case 'throw':
        throw new Thrown();
      case 'catch':
        return this.body(step.body, path, scope).catch(() => undefined);
      case 'callback':
        return this.elsewhere.runInAsyncScope(() => this.body(step.body, path, scope));
      case 'nest':
        return this.scope(path, scope, step.body, (work) => client.nest(scope.handle, this.nesting, work));
      case 'write afterwards':
        return this.after(scope, () => this.write(path, scope, outermost.handle));
      case 'write too late':
        return this.after(outermost, () => this.write(path, scope, scope.handle));
      case 'all': {
        const branches = step.branches.map((body, index) => this.body(body, `${path}/${index}`, scope));
        return Promise.allSettled(branches).then(() => Promise.all(branches));
      }
      case 'burst': {
        const writes = ['a', 'b'].map((name) => this.write(path + name, scope, scope.handle));
        scope.afterwards.push(() => Promise.allSettled(writes));
        return Promise.all([...writes, Promise.reject(new Thrown())]);
      }
    }
  }

  /** Starts work in the running async context, which waits for the end of a scope. */
  private after(scope: Scope, work: () => Promise<unknown>): void {
    const ended = gate();
    const working = ended.passed.then(work);
    scope.afterwards.push(() => (ended.open(), working));
  }

  private write(path: string, scope: Scope, handle: unknown, isObject = false): Promise<unknown> {
    this.writes.set(path, scope);
    return this.noted(path, this.client.query(handle, `INSERT INTO notes VALUES ('b', '${path}')`, isObject));
  }

  private async noted(path: string, pending: Promise<unknown>): Promise<unknown> {
    try {
      return await pending;
    } catch (error) {
      const { code, cause } = error as { code?: string; cause?: { code?: string } };
      this.errors[path] = [(error as Error).constructor.name, code ?? cause?.code].filter(Boolean).join(' ');
      throw error;
    }
  }
}

function outermostOf(scope: Scope): Scope {
  return scope.outer === undefined ? scope : outermostOf(scope.outer);
}
