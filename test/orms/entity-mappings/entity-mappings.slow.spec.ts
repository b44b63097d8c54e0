/**
 * The refresh after the fence, over generated mappings and loads. A longer run, or one mapping again:
 *
 *     ENTITY_MAPPINGS=100 npx jest test/orms/entity-mappings
 *     ENTITY_MAPPINGS=1 SEED=17 npx jest test/orms/entity-mappings
 */
import { MikroORM, RequestContext, Utils } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { startWithOrm, type OrmApplication } from '../../support/orms/orm-application';
import { mikroOrmOptions } from '../../support/orms/orms';
import { Random } from '../../support/random';
import { describeOnDatabases } from '../../support/typeorm/lock-bench';
import { generateMapping } from './mapping';
import { fill, inventoryOf, LOADS, UNKNOWN_LOADS, viewOf, WRITES } from './scenes';

const FIRST_SEED = Number(process.env['SEED'] ?? 1);
/** These mappings have a formula in a joined entity, with and without `forceUndefined`. */
const RARE_SEEDS = process.env['SEED'] === undefined ? [103, 114] : [];

function differences(expected: Map<string, unknown>, seen: Map<string, unknown>): string[] {
  const show = (value: unknown) =>
    typeof value === 'object' && value !== null ? 'an object' : String(value);
  return [...new Set([...expected.keys(), ...seen.keys()])]
    .filter((path) => expected.get(path) !== seen.get(path))
    .map((path) => `${path} is ${show(seen.get(path))} instead of ${show(expected.get(path))}`);
}

function pathsOf(value: unknown, path = '', found = new Map<string, unknown>()): Map<string, unknown> {
  if (typeof value !== 'object' || value === null) return found.set(path, value);
  for (const [name, each] of Object.entries(value)) pathsOf(each, `${path}.${name}`, found);
  return found;
}

describeOnDatabases(`generated mappings of MikroORM ${Utils.getORMVersion()}`, (bench, isPostgres) => {
  const length = Number(process.env['ENTITY_MAPPINGS'] ?? (isPostgres ? 6 : 2));

  const seeds = Array.from({ length }, (_, index) => FIRST_SEED + index);

  describe.each(isPostgres ? [...seeds, ...RARE_SEEDS] : seeds)('SEED=%i', (seed) => {
    const random = new Random(seed);
    const mapping = generateMapping(random, seed);
    let orm: MikroORM;
    let em: EntityManager;
    let app: OrmApplication;

    const locked = <T>(work: () => T) => app.locks.run(`shelf:${seed}`, work, { transaction: true });
    const request = <T>(work: () => Promise<T>) => RequestContext.create(em, work);

    /** MikroORM itself can't load each mapping in each way. */
    async function working<Load extends (typeof LOADS)[string]>(loads: Record<string, Load>) {
      await fill(em.fork(), mapping);
      const left: [string, Load][] = [];
      for (const [name, load] of Object.entries(loads))
        await request(() =>
          load(em, mapping)
            .then(viewOf)
            .then(() => em.flush()),
        ).then(
          () => left.push([name, load]),
          () => undefined,
        );
      expect(left.length).toBeGreaterThanOrEqual(2);
      return left;
    }

    beforeAll(async () => {
      // The MariaDB driver of MikroORM 6 can't insert into a pivot table with the connector 3.5, also without the library.
      const url = bench.server.url.replace(/^mariadb/, 'mysql');
      orm = await MikroORM.init(mikroOrmOptions(url, { entities: mapping.schemas, ...mapping.config }));
      em = orm.em as EntityManager;
      // Version 7 has renamed the method.
      const schema: { create?(): Promise<void>; createSchema(): Promise<void> } = orm.schema;
      await (schema.create?.() ?? schema.createSchema());
      app = await startWithOrm(
        { transactions: mikroOrmTransactions() },
        { providers: [{ provide: MikroORM, useValue: orm }] },
      );
    });
    afterAll(() => app.module.close().then(() => orm.close()));
    // Shown if the test fails.
    beforeEach(() => console.log(mapping.text));

    it('changes nothing and runs no hook without another writer', async () => {
      const failures: string[] = [];
      const loads = await working({ ...LOADS, ...UNKNOWN_LOADS });
      // The collection of matching() is read-only, so no load can follow.
      const firsts = loads.filter(([name]) => !name.includes('matching()'));
      const pairs = loads.map((second) => [random.pick(firsts), second]);
      for (const steps of [...loads.map((each) => [each]), ...pairs, [['inserts', fill] as const]]) {
        await request(async () => {
          for (const [, load] of steps) await load(em, mapping);
          const before = inventoryOf(em);
          mapping.events.length = 0;
          const [seen, events] = await locked(() => [inventoryOf(em), [...mapping.events]] as const).catch(
            async (error: unknown) => {
              // MikroORM itself can't flush after each pair of loads.
              const alone = request(async () => {
                for (const [, load] of steps) await load(em, mapping);
                await em.transactional(() => undefined);
              });
              await expect(alone).rejects.toThrow((error as Error).message);
              return [before, []] as const;
            },
          );
          failures.push(
            ...[...differences(before, seen), ...events]
              .slice(0, 2)
              .map((each) => `${steps.map(([name]) => name).join()}: ${each}`),
          );
        });
      }
      expect(failures).toEqual([]);
    });

    it('shows the method what the same load finds after another writer', async () => {
      const failures: string[] = [];
      for (const [name, load] of await working(LOADS)) {
        const writer = em.fork();
        const rows = await fill(writer, mapping);
        const writes = Object.keys(WRITES).filter(() => random.oneIn(2));
        await request(async () => {
          const shelf = await load(em, mapping);
          for (const write of writes) WRITES[write](rows, mapping, writer);
          await writer.flush();
          const fresh = viewOf(await request(() => load(em, mapping)));
          const seen = await locked(() => viewOf(shelf));
          failures.push(
            ...differences(pathsOf(fresh), pathsOf(seen))
              .slice(0, 2)
              .map((each) => `${name}: ${each} (${writes.join(', ')})`),
          );
        });
      }
      expect(failures).toEqual([]);
    });
  });
});
