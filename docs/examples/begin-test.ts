import type { DataSource } from 'typeorm';

export async function beginTest(source: DataSource): Promise<() => Promise<void>> {
  const runner = source.createQueryRunner();
  await runner.startTransaction();
  Object.assign(source.manager, { queryRunner: runner }); // all repositories use this manager
  return async () => {
    Object.assign(source.manager, { queryRunner: undefined });
    await runner.rollbackTransaction();
    await runner.release();
  };
}
