import { Logger, type ModuleMetadata } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { LockModule, LockService, type LockModuleOptions } from 'nestjs-distributed-lock';
import { FencedMemory } from '../../../libs/lock/src/testing/layer-contract/layer-bench';
import type { LockBench } from '../typeorm/lock-bench';

const tableOf = (bench: LockBench) => bench.dataSource.driver.escape('Stock');

/** The table of `ORMS`, with one row. The lock table is empty afterwards. */
export async function createStock(bench: LockBench, quantity = 0): Promise<void> {
  for (const sql of [
    `DROP TABLE IF EXISTS ${tableOf(bench)}`,
    `CREATE TABLE ${tableOf(bench)} (id int NOT NULL PRIMARY KEY, quantity int NOT NULL)`,
    `INSERT INTO ${tableOf(bench)} VALUES (1, ${quantity})`,
    'DELETE FROM distributed_lock',
  ])
    await bench.dataSource.query(sql);
}

export async function quantityOf(bench: LockBench): Promise<number | undefined> {
  const [row] = await bench.dataSource.query<{ quantity: number }[]>(
    `SELECT quantity FROM ${tableOf(bench)} WHERE id = 1`,
  );
  return row?.quantity;
}

/** An application whose locks are in memory, and fenced. `warnings` are the lines of its start. */
export async function startWithOrm(options: LockModuleOptions, { imports = [], providers }: ModuleMetadata) {
  const strategy = new FencedMemory();
  const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  const locks = LockModule.forRoot({
    strategy: () => strategy,
    defaults: { waitTime: 60_000 },
    shutdownTimeout: 100,
    ...options,
  });
  try {
    const module = await (
      await Test.createTestingModule({ imports: [...imports, locks], providers }).compile()
    ).init();
    const warnings = warn.mock.calls.map(([line]) => String(line));
    return {
      module,
      warnings,
      locks: module.get(LockService),
      isHeld: (key: string) => strategy.memory.isHeld(key),
      lose: (key: string) => strategy.memory.forceRelease(key),
    };
  } finally {
    warn.mockRestore();
  }
}

export type OrmApplication = Awaited<ReturnType<typeof startWithOrm>>;

export const times = <T>(length: number, work: () => Promise<T>) => Promise.all(Array.from({ length }, work));
