/**
 * Intercepts each use of a TypeORM query runner through which a test sends all its queries. That lets the library begin a locked call's
 * savepoint just before the call's code uses the runner.
 *
 * The runner's methods are wrapped for this, because TypeORM's event `beforeQuery` comes too late, and misses streams.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { wrapMethod } from '../../utils/wrap-method.js';
import type { CallInTest, TestRunner } from '../../contracts/lock-transactions.js';
import { addContext } from '../../core/context/ambient-contexts.js';

type Send = () => Promise<unknown>;
type User = Pick<CallInTest, 'use'>;

/** Tells which locked call the running code belongs to. It has one value for each query runner that a test uses for all its queries. */
const users = new AsyncLocalStorage<ReadonlyMap<TestRunner, User | undefined> | undefined>();

export class QueryRunnerInterceptor {
  /**
   * A hook for `outsideLocks()`, so that queries inside it are not attributed to the enclosing locked call. `addContext` holds hooks
   * weakly, so this field protects the hook from garbage collection.
   */
  readonly context = addContext({ leave: (work) => users.run(undefined, work) });
  private calls = 0;
  private restores: readonly (() => void)[] = [];

  constructor(private readonly runner: TestRunner) {}

  /**
   * Runs a locked call's work, and passes each use of the query runner in it to `user`. The runner's methods are wrapped only while at
   * least one call runs.
   */
  async during<T>(user: User, work: () => Promise<T>): Promise<T> {
    if ((this.calls += 1) === 1) this.wrapAll();
    try {
      return await this.as(user, work);
    } finally {
      if ((this.calls -= 1) === 0) for (const restore of this.restores) restore();
    }
  }

  as<T>(user: User | undefined, work: () => T): T {
    return users.run(new Map(users.getStore()).set(this.runner, user), work);
  }

  private use<T>(send: () => Promise<T>, sql?: string): Promise<T> {
    return users.getStore()?.get(this.runner)?.use(send, sql) ?? send();
  }

  private wrapAll(): void {
    const { runner } = this;
    this.restores = [
      wrap(runner, 'query', (send, sql) => this.use(send, typeof sql === 'string' ? sql : undefined)),
      wrap(runner, 'stream', (send) => this.use(send)),
      wrap(runner, 'connect', (send) => this.use(send)),
      // Also intercepts the start of a nested TypeORM transaction, through the event `BeforeTransactionStart`. Its first SQL statement
      // would be too late: by then, TypeORM has already numbered the savepoint, and the queries of other locked calls already wait for it.
      wrap(runner.broadcaster, 'broadcast', (send, event) =>
        event === 'BeforeTransactionStart' ? this.use(send) : send(),
      ),
    ];
  }
}

function wrap(target: object, name: string, around: (send: Send, first: unknown) => unknown): () => void {
  return wrapMethod(target, name, (native, args) =>
    around(() => native(...args) as ReturnType<Send>, args[0]),
  );
}
