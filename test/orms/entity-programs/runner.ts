/** Runs a program in `em.transactional()`, which is the yardstick, and under the decorator. */
import { isDeepStrictEqual } from 'node:util';
import { OptimisticLockError, RequestContext, type EntityManager } from '@mikro-orm/core';
import { DistributedLock } from 'nestjs-distributed-lock';
import type { DataSource } from 'typeorm';
import { ROWS } from './entities';
import { classOf, noteStored, print, smaller, type Call, type Program, type Scene } from './generator';

export class Service {
  @DistributedLock('entities', { transaction: true })
  async locked(work: () => Promise<void>): Promise<void> {
    await work();
  }
}

class PlannedFailure extends Error {}

export class Runner {
  constructor(
    private readonly em: EntityManager,
    private readonly database: DataSource,
    private readonly service: Service,
  ) {}

  /** @returns the lines that differ, or undefined if the program fails in the yardstick. */
  async compare(program: Program): Promise<string[] | undefined> {
    const expected = await this.run(program, false).catch(() => undefined);
    if (expected === undefined) return undefined;
    const actual = await this.run(program, true).catch((error: Error) => error);
    if (!Array.isArray(actual)) return [`decorator throws ${actual.stack?.split('\n', 4).join('\n')}`];
    return expected.flatMap((line, index) =>
      isDeepStrictEqual(line, actual[index])
        ? []
        : [`transactional: ${line}\ndecorator:     ${actual[index]}`],
    );
  }

  /** Leaves out steps of a program for as long as it still disagrees. */
  async explain(program: Program, differences: readonly string[]): Promise<string> {
    for (let index = 0, isSmallest = true; ;) {
      const candidate = [...smaller(program)].at(index);
      if (candidate === undefined) {
        if (isSmallest) return `${print(program)}\n${differences.join('\n')}`;
        [index, isSmallest] = [0, true];
        continue;
      }
      const found = await this.compare(candidate);
      if (found?.length) [program, differences, isSmallest] = [candidate, found, false];
      else index += 1;
    }
  }

  /** @returns the answers, and then the rows of each table. */
  private async run(program: Program, isLocked: boolean): Promise<string[]> {
    const { em, database } = this;
    const scene: Scene = { em, slots: new Map(), sql: (text) => database.query(text) };
    const answers: string[] = [];

    const steps = async (list: Program): Promise<void> => {
      for (const step of list) {
        noteStored(scene);
        if ('steps' in step) {
          await (isLocked ? locked(step) : transactional(step));
          continue;
        }
        const answer = await step.run(scene);
        if (answer !== undefined) answers.push(`${step.text}: ${JSON.stringify(answer)}`);
      }
    };

    const locked = async (call: Call): Promise<void> => {
      if (!call.fails) return this.service.locked(() => steps(call.steps));
      await em.flush();
      const [slots, { length }] = [[...scene.slots], answers];
      // One of its steps may throw before its end, which must leave as little behind.
      await this.service
        .locked(() => steps(call.steps).then(() => Promise.reject(new PlannedFailure())))
        .catch(() => undefined);
      answers.length = length;
      scene.slots.clear();
      for (const [slot, entity] of slots) scene.slots.set(slot, entity);
    };

    const transactional = async (call: Call): Promise<void> => {
      if (call.fails) return em.flush();
      // MikroORM 6 doesn't flush before a savepoint, so the nested transaction would miss changes of its caller.
      if (em.isInTransaction()) await em.flush();
      if (call.isStale) {
        em.clear();
        for (const [slot, { id }] of scene.slots)
          scene.slots.set(slot, await em.findOneOrFail(classOf(slot), id));
      }
      await em.transactional(() => steps(call.steps));
      // MikroORM leaves the caller's orphans scheduled, and would delete one to which the transaction has given an owner again.
      em.getUnitOfWork().getOrphanRemoveStack().clear();
    };

    await database.transaction(async (manager) => {
      for (const table of Object.keys(ROWS).reverse()) await manager.query(`DELETE FROM ${table}`);
      for (const [table, rows] of Object.entries(ROWS)) await manager.query(`INSERT INTO ${table} ${rows}`);
    });
    await RequestContext.create(em, () => steps(program).then(() => em.flush())).catch((error: unknown) => {
      if (!(error instanceof OptimisticLockError && print(program).includes('check the version')))
        throw error;
      answers.push('the optimistic lock fails');
    });
    for (const table of Object.keys(ROWS))
      answers.push(`${table}: ${JSON.stringify(await scene.sql(`SELECT * FROM ${table} ORDER BY 1, 2`))}`);
    return answers;
  }
}
