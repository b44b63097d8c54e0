import { SpeedUpDistributedLockRows1798329600000 } from 'nestjs-distributed-lock/typeorm';
import { QUANTITY, STOCK_ROWS } from './database';
import { createDataSource } from './typeorm-database';

/** Creates the library's tables, the stocks, and an empty table `note` for the long statements. */
export async function createTables(url: string): Promise<void> {
  const migrations = [SpeedUpDistributedLockRows1798329600000];
  const dataSource = await createDataSource(url).setOptions({ migrations }).initialize();
  try {
    await dataSource.runMigrations();
    await dataSource.synchronize();
    const stocks = Array.from({ length: STOCK_ROWS }, (_, id) => `(${id}, ${QUANTITY})`);
    await dataSource.query(`INSERT INTO ${dataSource.driver.escape('Stock')} VALUES ${stocks.join()}`);
    await dataSource.query('CREATE TABLE note (body varchar(64) NOT NULL)');
  } finally {
    await dataSource.destroy();
  }
}
