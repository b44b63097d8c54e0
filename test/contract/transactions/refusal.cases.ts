/** A refusal of the database reaches the application as it does in the ORM's own transaction, because filters go by its class. */
import { LockError } from 'nestjs-distributed-lock';
import type { EntityManager } from 'typeorm';
import { wrappedErrorsOf } from '../../../libs/lock/src/sql/database-errors';
import { outcome } from '../../support/typeorm/lock-bench';
import { stepsOf, type ApplicationBench } from './application-bench';

type Work = (manager?: EntityManager) => Promise<unknown>;

/** What a filter can read of the error of a call. */
async function shapeOf(call: Promise<unknown>) {
  const error = (await call.then(
    () => Promise.reject(new Error('It did not fail.')),
    (thrown: unknown) => thrown,
  )) as Record<string, unknown>;
  const { constructor, name, code, constraint, driverError } = error;
  const codes = wrappedErrorsOf(error).map((each) => each['originalCode'] ?? each['code']);
  return {
    isLockError: error instanceof LockError,
    kind: constructor,
    name,
    code,
    codes,
    constraint,
    driverKind: driverError?.constructor,
  };
}

export function refusalCases(bench: ApplicationBench, database: string): void {
  const { locked } = stepsOf(bench);
  const own = (work: Work) => bench.app.transaction(work);
  const send =
    (...statements: string[]): Work =>
    async (manager) => {
      for (const sql of statements) await bench.app.query(sql.replace('NOTES', bench.table), manager);
    };
  const duplicate = send('INSERT INTO NOTES VALUES (1), (1)');
  const refused: Record<string, Work> = {
    'a read': send('SELECT missing FROM NOTES'),
    'a write': duplicate,
    'a write in a savepoint': (manager) => bench.app.transaction(duplicate, manager),
    ...(database === 'PostgreSQL' && {
      'the COMMIT': send(
        'CREATE TABLE late (id int UNIQUE DEFERRABLE INITIALLY DEFERRED)',
        'INSERT INTO late VALUES (1), (1)',
      ),
    }),
  };

  it.each(Object.entries(refused))(
    'gives the error of the ORM when the database refuses %s',
    async (_what, work) => {
      const alone = await shapeOf(own(work));
      const call = () => locked(() => work());
      // The second of two calls waits, so its lock may share a message with the commit of the first.
      expect(await Promise.all([call(), call()].map(shapeOf))).toEqual([alone, alone]);
      expect(await shapeOf(locked(call, 'outer'))).toEqual(alone);
      expect(await shapeOf(own(call))).toEqual(alone);
    },
  );

  if (database !== 'PostgreSQL' || !bench.isFenced) return;

  const write = send('INSERT INTO NOTES VALUES (1)');

  it('gives the error of the ORM when the database refuses the savepoint of a call', async () => {
    const afterFailure = (work: Work) =>
      shapeOf(own((manager) => outcome(duplicate(manager)).then(() => work(manager))));
    const alone = [
      await afterFailure(write),
      await afterFailure((manager) => bench.app.transaction(write, manager)),
    ];
    expect(alone.map(({ kind }) => kind)).toContain((await afterFailure(() => locked(() => write()))).kind);
  });

  it('gives the error of the ORM or a LockError when the database refuses a fence', async () => {
    const readOnly = (work: Work) =>
      shapeOf(own((manager) => send('SET TRANSACTION READ ONLY')(manager).then(() => work(manager))));
    const expected = bench.setup.client === 'TypeORM' ? { isLockError: true } : await readOnly(write);
    expect(await readOnly(() => locked(() => write()))).toMatchObject(expected);
  });
}
