import type { DataSource, QueryRunner } from 'typeorm';
import { patchDataSource } from '../patches.js';
import type { RunnerLink } from './runner-link.js';
import { PERSISTING, sourceOf, type Manager, type Source } from '../private-members.js';
import { levelAround } from '../../../transactions/transaction.js';
import { joinedRunnerClass, type JoinedRunner, type JoinedRunnerClass } from './joined-runner.js';

/** The transaction around this call, if it is open: of a lock, or of the application. */
export function openTransactionOf(dataSource: DataSource): RunnerLink | undefined {
  const transaction = levelAround(dataSource)?.transaction;
  return transaction?.isOpen === true ? (transaction.link as RunnerLink) : undefined;
}

/** The two kinds of query runners of a data source. */
export interface Runners {
  /** Creates one with a connection of its own, inside a lock's transaction as well. */
  readonly createUnjoined: DataSource['createQueryRunner'];
  readonly Joined: JoinedRunnerClass;
}

const known = new WeakMap<DataSource, Runners>();

/**
 * Makes all queries of the data source join: those of repositories, managers, query builders, subscribers and lazy
 * relations. All of them ask the data source for a query runner at the moment of the query. An accessor on
 * `dataSource.manager` would reach fewer of them. Repositories that are first made inside a lock would also keep its
 * connection. The change is permanent, and has no effect outside locks.
 */
export function joinQueries(dataSource: DataSource): Runners {
  const runners = known.get(dataSource);
  if (runners !== undefined) return runners;
  patchDataSource(dataSource as unknown as Source);
  const createUnjoined = dataSource.createQueryRunner.bind(dataSource);
  const Joined = joinedRunnerClass(dataSource, createUnjoined);
  known.set(dataSource, { createUnjoined, Joined });
  dataSource.createQueryRunner = (mode) => {
    const frame = levelAround(dataSource);
    if (frame?.joinsAllQueries !== true) return createUnjoined(mode);
    const link = frame.transaction.link as RunnerLink;
    return new Joined(link, link.runner) as unknown as QueryRunner;
  };
  watchSaves(Object.getPrototypeOf(dataSource.createEntityManager()) as Manager);
  return { createUnjoined, Joined };
}

/** The prototypes of managers whose saves are watched. */
const watched = new WeakSet<Manager>();

/** Gives each `save()` and `remove()` its joined runner from outside, because only its promise tells that it has failed. */
function watchSaves(managers: Manager): void {
  if (watched.has(managers)) return;
  watched.add(managers);
  for (const name of PERSISTING) {
    const native = managers[name];
    managers[name] = function (...request) {
      const source = sourceOf(this);
      const given = this.queryRunner as JoinedRunner | undefined;
      if (given?.joined !== undefined) return given.persist(() => native.apply(this, request));
      const isJoining = given === undefined && levelAround(source)?.joinsAllQueries === true;
      if (!isJoining || !known.has(source as unknown as DataSource)) return native.apply(this, request);
      const runner = source.createQueryRunner() as JoinedRunner;
      const manager = Object.create(this, { queryRunner: { value: runner } }) as Manager;
      return runner.persist(() => native.apply(manager, request)).finally(() => runner.release());
    };
  }
}
