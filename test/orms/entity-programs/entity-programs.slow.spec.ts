/**
 * Generated programs of entities agree in `em.transactional()` and under the decorator. A longer run, or one program again:
 *
 *     ENTITY_PROGRAMS=500 npx jest test/orms/entity-programs
 *     ENTITY_PROGRAMS=1 SEED=17 npx jest test/orms/entity-programs
 */
import { MikroORM, Utils } from '@mikro-orm/core';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { startWithOrm, type OrmApplication } from '../../support/orms/orm-application';
import { mikroOrmOptions } from '../../support/orms/orms';
import { describeOnDatabases } from '../../support/typeorm/lock-bench';
import { schemas } from './entities';
import {
  checkedProgram,
  computedProgram,
  failingProgram,
  orphanProgram,
  plainProgram,
  staleProgram,
} from './generator';
import { Runner, Service } from './runner';

const COUNT = Number(process.env['ENTITY_PROGRAMS'] ?? 20);
const FIRST_SEED = Number(process.env['SEED'] ?? 1);

describeOnDatabases(`programs of entities with MikroORM ${Utils.getORMVersion()}`, (bench) => {
  let orm: MikroORM;
  let app: OrmApplication;
  let runner: Runner;

  beforeAll(async () => {
    // The MariaDB driver of MikroORM 6 can't insert into a pivot table with the connector 3.5, also without the library.
    const url = bench.server.url.replace(/^mariadb/, 'mysql');
    orm = await MikroORM.init(mikroOrmOptions(url, { entities: schemas() }));
    // Version 7 has renamed the method.
    const schema: { create?(): Promise<void>; createSchema(): Promise<void> } = orm.schema;
    await (schema.create?.() ?? schema.createSchema());
    app = await startWithOrm(
      { transactions: mikroOrmTransactions() },
      { providers: [{ provide: MikroORM, useValue: orm }, Service] },
    );
    runner = new Runner(orm.em, bench.dataSource, app.module.get(Service));
  });
  afterAll(() => app.module.close().then(() => orm.close()));

  it.each([
    ['give the answers and rows of transactional()', plainProgram],
    ['keep nothing of a call that fails', failingProgram],
    ['lose no write of another connection', staleProgram],
    ['delete the orphans of new owners, and those with composite keys', orphanProgram],
    ['fail on a checked version, until its entity is updated', checkedProgram],
    ['end after computeChangeSets()', computedProgram],
  ])(
    '%s',
    async (title, generate) => {
      const failures: string[] = [];
      let compared = 0;
      for (let seed = FIRST_SEED; seed < FIRST_SEED + COUNT; seed += 1) {
        const program = generate(seed);
        const differences = await runner.compare(program);
        if (differences === undefined) continue;
        compared += 1;
        if (differences.length > 0)
          failures.push(`SEED=${seed}\n${await runner.explain(program, differences)}`);
      }
      if (process.env['ENTITY_PROGRAMS'] !== undefined)
        process.stderr.write(`${title}: ${compared} of ${COUNT} compared, ${failures.length} disagree\n`);
      if (failures.length > 0) throw new Error(failures.join('\n\n'));
      // The others fail in transactional(), too.
      expect(compared).toBeGreaterThanOrEqual(Math.floor(COUNT / 2));
    },
    120_000 + COUNT * 5000,
  );
});
