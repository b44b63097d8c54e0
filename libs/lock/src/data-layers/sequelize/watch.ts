/**
 * Sequelize without its data layer. The instance gets the hook `afterQuery`, which tells of the end of a transaction. No hook tells of
 * the begin, or comes before the choice of a replica, so `transaction` and `query` are wrapped.
 */
import { isRepeatableRead, takesSnapshot } from '../../transactions/guards/isolation.js';
import { WatchedOrm } from '../../transactions/layers/watched-orm.js';
import { isInsideLock } from '../../transactions/transaction.js';
import { checkWritesOfManual } from '../../transactions/guards/unseen-transactions.js';
import { wrapMethod } from '../../contracts/wrap-method.js';
import {
  identityOfSequelize,
  rootOf,
  transactionAmong,
  transactionOfCls,
  withCls,
  type Options,
  type Sequelize,
  type Transaction,
  type Work,
} from './sequelize-context.js';

/** Keeps a lock until the COMMIT or ROLLBACK of the transaction around its call. */
export function watchSequelize(sequelize: Sequelize): void {
  WatchedOrm.watch<Transaction>(identityOfSequelize(sequelize), (watcher) => {
    const isMysql = ['mysql', 'mariadb'].includes(sequelize.getDialect());
    const haveRead = new WeakSet<Transaction>();
    const checks = new WeakMap<Transaction, (sql: string) => void>();
    // Sequelize calls this hook after a failed COMMIT too, without the error. The work of `afterCommit()` then runs all the same.
    sequelize.addHook('afterQuery', ({ transaction, completesTransaction }) =>
      completesTransaction === true && transaction?.finished
        ? watcher.end(transaction, transaction.finished === 'commit')
        : undefined,
    );
    wrapMethod(sequelize, 'transaction', (begin, args) => {
      if (watcher.hasLayer) return begin(...args);
      const inside = (work: Work) => (tx: Transaction) => watcher.runCallback(rootOf(tx), () => work(tx));
      if (args.some((each) => typeof each === 'function'))
        return begin(...args.map((each) => (typeof each === 'function' ? inside(each as Work) : each)));
      const check = checkWritesOfManual();
      const begun = begin(...args);
      // A spy may answer anything.
      void Promise.resolve(begun)
        .then((tx) => checks.set(tx as Transaction, check))
        .catch(() => undefined);
      return begun;
    });
    wrapMethod(sequelize, 'query', (send, args) => {
      const [sql, options] = args as Parameters<Sequelize['query']>;
      const tx = options?.transaction === undefined ? transactionOfCls(sequelize) : options.transaction;
      if (watcher.hasLayer) return send(...args);
      // A replica may lack what the last holder has written.
      if (!tx) return isInsideLock() ? send(sql, { ...options, useMaster: true }) : send(...args);
      const text = String(typeof sql === 'object' ? sql.query : sql);
      try {
        checks.get(rootOf(tx))?.(text);
      } catch (refusal) {
        return Promise.reject(refusal);
      }
      if (takesSnapshot(text, isMysql)) haveRead.add(rootOf(tx));
      return send(...args);
    });
    return {
      current(args) {
        const tx = transactionAmong(sequelize, args) ?? transactionOfCls(sequelize);
        return tx === undefined || rootOf(tx).finished ? undefined : rootOf(tx);
      },
      leave: (work) => withCls(sequelize, null, work),
      async hasSnapshot(transaction) {
        const options: Options = { transaction, type: 'SELECT', raw: true, plain: false, nest: false };
        const ask = (sql: string): Promise<unknown> => sequelize.query(sql, options);
        return (
          haveRead.has(transaction) && isRepeatableRead(transaction.options?.isolationLevel, isMysql, ask)
        );
      },
    };
  });
}
