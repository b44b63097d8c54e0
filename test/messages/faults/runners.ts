import { DataSource, type QueryRunner } from 'typeorm';
import type { Application, Faults, Scene } from '../scene';
import { withTypeormLock } from '../strategies';

type Step = (db: DataSource, app: Application) => unknown;

async function sell(scene: Scene, prepare: Step, work: Step): Promise<void> {
  const { settings } = await withTypeormLock(scene);
  const app: Application = await scene.start(settings, { work: () => work(app.get(DataSource), app) });
  prepare(app.get(DataSource), app);
  await app.sell();
}

function onRunners({ driver }: DataSource, change: (runner: QueryRunner) => void): void {
  const create = driver.createQueryRunner.bind(driver);
  driver.createQueryRunner = (mode) => {
    const runner = create(mode);
    change(runner);
    return runner;
  };
}

function wrapCommit(runner: QueryRunner): void {
  const commit = runner.commitTransaction.bind(runner);
  runner.commitTransaction = () => commit();
}

async function commitOn(runner: QueryRunner): Promise<void> {
  await runner.startTransaction();
  runner.data['events'] = ['sold'];
  await runner.commitTransaction();
}

const nothing = (): void => undefined;
const setTenant = (on: DataSource | QueryRunner, name: string) =>
  on.manager.query("SELECT set_config('app.tenant', $1, true)", [name]);

export const RUNNERS: Faults = {
  'A subscriber replaces commitTransaction()': (scene) =>
    sell(
      scene,
      (db) => db.subscribers.push({ afterInsert: ({ queryRunner }) => wrapCommit(queryRunner) }),
      (db) => db.manager.insert('Order', { buyer: 'ada' }),
    ),

  'A runner collects events for a wrapper of commitTransaction()': (scene) =>
    sell(
      scene,
      (db) => onRunners(db, wrapCommit),
      (db) => commitOn(db.createQueryRunner()),
    ),

  'A runner commits one transaction, and rolls back the next': (scene) =>
    sell(
      scene,
      (db) => db.subscribers.push({ afterTransactionRollback: nothing }),
      async (db) => {
        const runner = db.createQueryRunner();
        await commitOn(runner);
        await runner.startTransaction();
        await runner.rollbackTransaction();
      },
    ),

  'A wrapper of startTransaction() asks for SERIALIZABLE': (scene) =>
    sell(
      scene,
      (db) =>
        onRunners(db, (runner) => {
          const start = runner.startTransaction.bind(runner);
          runner.startTransaction = () => start('SERIALIZABLE');
        }),
      nothing,
    ),

  'A runner sets a second tenant before its begin': (scene) =>
    sell(scene, nothing, async (db) => {
      const runner = db.createQueryRunner();
      await setTenant(db, 'acme');
      await setTenant(runner, 'globex');
      await runner.startTransaction();
    }),

  'A method queries after a nested call has set a tenant': (scene) =>
    sell(scene, nothing, async (db, { locks }) => {
      await locks.run('cart:7', () => db.query('SET LOCAL search_path = globex, public'));
      await scene.write();
    }),
};
