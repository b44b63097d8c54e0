import { AsyncLocalStorage } from 'node:async_hooks';
import type {
  BeginOptions,
  DataLayer,
  DataLayerTraits,
  QueryGate,
  TransactionObserver,
} from '../../contracts/data-layer.js';
import { afterCommit } from '../../core/tree/ways-out.js';
import { isInsideLock } from '../../transactions/transaction.js';
import { endAfter, openSavepoint } from '../clients/open-savepoint.js';
import {
  leaveCls,
  rootOf,
  transactionAmong,
  transactionOfCls,
  type Options,
  type Sequelize,
  type Transaction,
  type Work,
} from './sequelize-context.js';

/**
 * Sequelize has no hook that can delay a query or sees a transaction begin, and `useCLS()` is one for all instances of the process. So
 * this wraps the public methods `query()` and `transaction()` of one instance. Every model calls them.
 */
export class SequelizeLayer implements DataLayer<Transaction> {
  readonly traits: DataLayerTraits;
  private readonly native: Pick<Sequelize, 'query' | 'transaction'>;
  private readonly gates = new WeakMap<Transaction, QueryGate<Transaction>>();
  /** The transaction whose callback is around the running code. */
  private readonly around = new AsyncLocalStorage<Transaction | undefined>();
  private observer: TransactionObserver<Transaction> | undefined;

  constructor(private readonly sequelize: Sequelize) {
    this.native = {
      query: sequelize.query.bind(sequelize),
      transaction: sequelize.transaction.bind(sequelize),
    };
    const isMysql = ['mysql', 'mariadb'].includes(sequelize.getDialect());
    this.traits = {
      isMysql,
      poolSize: sequelize.options.pool?.max ?? DEFAULT_POOL_SIZE,
      refusesAfterEnd: true,
    };
  }

  transaction<T>(work: (tx: Transaction) => Promise<T>, { isReadCommitted }: BeginOptions): Promise<T> {
    return this.native.transaction(
      isReadCommitted ? { isolationLevel: 'READ COMMITTED' } : {},
      work,
    ) as Promise<T>;
  }

  query(sql: string, tx?: Transaction): Promise<unknown> {
    // With version 3 of its driver, the dialect mariadb fails on the rows of a RAW query. This type leaves them as they are.
    const type = this.sequelize.getDialect() === 'mariadb' ? 'FOREIGNKEYS' : 'RAW';
    return this.native.query(sql, { ...AS_IT_IS, type, transaction: tx === undefined ? null : rootOf(tx) });
  }

  enter<T>(tx: Transaction, method: () => Promise<T>): Promise<T> {
    return this.around.run(tx, method);
  }

  leave<T>(work: () => T): T {
    return this.around.run(undefined, () => leaveCls(this.sequelize, work));
  }

  current(args: readonly unknown[]): Transaction | undefined {
    const { sequelize } = this;
    return (
      transactionAmong(sequelize, args) ??
      this.observer?.joined() ??
      this.around.getStore() ??
      transactionOfCls(sequelize)
    );
  }

  route(tx: Transaction, gate: QueryGate<Transaction>): Transaction {
    this.gates.set(tx, gate);
    const commit = tx.commit.bind(tx);
    // Sequelize refuses queries from the start of its commit on, also those that wait for their turn.
    tx.commit = () =>
      tx.finished
        ? commit()
        : gate
            .beforeCommit()
            .then(commit, (error: unknown) => tx.rollback().finally(() => Promise.reject(error)));
    return tx;
  }

  watch(observer: TransactionObserver<Transaction>): void {
    this.observer = observer;
    this.sequelize.query = (sql, options) => this.send(sql, options ?? {});
    this.sequelize.transaction = (options, work) =>
      typeof options === 'function' ? this.begin({}, options) : this.begin(options ?? {}, work);
  }

  /** Inside a locked call `null` joins, too, because it is the usual default of an optional parameter. */
  private joinedBy({ transaction }: Options): Transaction | undefined {
    return transaction ?? this.observer?.joined(transaction === null ? undefined : this.around.getStore());
  }

  private send(sql: Parameters<Sequelize['query']>[0], options: Options): Promise<unknown> {
    const { query } = this.native;
    const tx =
      this.joinedBy(options) ??
      (options.transaction === undefined ? transactionOfCls(this.sequelize) : undefined);
    const gate = tx && this.gates.get(tx);
    // A replica may lack what the last holder has written.
    if (!tx || !gate) return query(sql, isInsideLock() ? { ...options, useMaster: true } : options);
    return gate.query(
      typeof sql === 'string' ? sql : sql.query,
      // Sequelize rolls back the handle of a query that meets a deadlock, and MySQL has ended the whole transaction then.
      (text, newest) =>
        query(typeof sql === 'string' ? text : { ...sql, query: text }, {
          ...options,
          transaction: newest ? rootOf(tx) : tx,
        }),
      (readOnly) => query(sql, { ...options, useMaster: true, transaction: readOnly ?? null }),
    );
  }

  private async begin(options: Options, work?: Work): Promise<unknown> {
    const parent = this.joinedBy(options);
    if (parent === undefined) return this.beginOutermost(options, work);
    const gate = this.gates.get(parent);
    if (gate === undefined) return this.native.transaction(options, work);
    // findOrCreate() never ends the savepoint that it asks for, so that can't have the connection to itself.
    if (work === undefined && 'where' in options && !rootOf(parent).finished)
      return this.beginSavepoint(parent, options, gate);
    return this.beginNested(parent, gate, options, work);
  }

  private async beginOutermost(options: Options, work?: Work): Promise<unknown> {
    const begun = (tx: Transaction): Transaction => {
      this.observer?.begun(
        tx,
        (options['isolationLevel'] as string | undefined) ??
          this.sequelize.options.isolationLevel ??
          undefined,
      );
      return tx;
    };
    if (work === undefined) return begun((await this.native.transaction(options)) as Transaction);
    return this.native.transaction(options, (tx) => this.around.run(begun(tx), work, tx));
  }

  /** On the outermost transaction, because Sequelize gives a savepoint the name of one that begins inside it. */
  private async beginSavepoint(
    on: Transaction,
    options: Options,
    gate?: QueryGate<Transaction>,
  ): Promise<Transaction> {
    const tx = (await this.native.transaction({ ...options, transaction: rootOf(on) })) as Transaction;
    if (gate !== undefined) this.gates.set(tx, gate);
    return tx;
  }

  private async beginNested(
    parent: Transaction,
    gate: QueryGate<Transaction>,
    options: Options,
    work?: Work,
  ): Promise<unknown> {
    const hooks: (() => unknown)[] = [];
    const afresh = (): Promise<unknown> => this.beginOutermost({ ...options, transaction: undefined }, work);
    const begin = async (
      on: Transaction,
      callback: (inner: Transaction) => Promise<unknown>,
    ): Promise<unknown> => {
      const tx = await this.beginSavepoint(on, options);
      const [keep, undo] = [tx.commit.bind(tx), tx.rollback.bind(tx)];
      // Its code has asked for a transaction of its own, so its hooks expect the real commit.
      if (!options.transaction) tx.afterCommit = (hook) => void hooks.push(() => hook(tx));
      return endAfter(() => callback(tx), { keep, undo: async () => tx.finished ?? undo() });
    };
    const kept = <T>(result: T): T => {
      for (const hook of hooks.splice(0)) afterCommit(hook);
      return result;
    };
    if (work !== undefined) {
      const inside = (tx: Transaction, inner: QueryGate<Transaction>): Promise<unknown> => {
        this.gates.set(tx, inner);
        return Promise.resolve(this.around.run(tx, work, tx));
      };
      return gate.nested({ tx: parent, begin, work: inside, outside: afresh }).then(kept);
    }
    const open = await openSavepoint(gate, { tx: parent, begin, isManual: true });
    if (open === undefined) return afresh();
    this.gates.set(open.tx, open.gate);
    return Object.assign(open.tx, { commit: () => open.keep().then(kept), rollback: open.undo });
  }
}

const DEFAULT_POOL_SIZE = 5;

/** Overrides what the option `query` of Sequelize may have set for all queries. */
const AS_IT_IS = { raw: true, plain: false, nest: false, useMaster: true };
