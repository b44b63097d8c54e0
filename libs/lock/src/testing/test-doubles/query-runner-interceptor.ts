/**
 * When a test sends all queries through one TypeORM query runner, a locked call must act before its code uses that runner, for example to
 * begin its savepoint. So the runner's methods are wrapped: TypeORM's `beforeQuery` comes too late, and misses streams.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { wrapMethod } from '../../utils/wrap-method.js';
import type { CallInTest, TestRunner } from '../../contracts/lock-transactions.js';
import { addContext } from '../../core/context/ambient-contexts.js';

type Send = () => Promise<unknown>;
type User = Pick<CallInTest, 'use'>;

/** The call of the running code, for each data source's runner. */
const users = new AsyncLocalStorage<ReadonlyMap<TestRunner, User | undefined> | undefined>();

export class QueryRunnerInterceptor {
  /** The code in `outsideLocks()` belongs to no call. It works only while it has this reference. */
  readonly context = addContext({ leave: (work) => users.run(undefined, work) });
  private calls = 0;
  private restores: readonly (() => void)[] = [];

  constructor(private readonly runner: TestRunner) {}

  /** The runner's methods are wrapped only while calls run. */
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
      // At its first statement, a nested transaction has numbered its savepoint already, and keeps the queries of other calls waiting.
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
