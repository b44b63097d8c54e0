import { DataSource, EntitySchema, LessThan, type EntityManager } from 'typeorm';
import { QUANTITY, type Database, type Session } from './database';

/** The table has the name of the model in the tests' Prisma client. */
export const StockEntity = new EntitySchema<{ id: number; quantity: number }>({
  name: 'Stock',
  tableName: 'Stock',
  columns: { id: { type: 'int', primary: true }, quantity: { type: 'int' } },
});

export function createDataSource(url: string): DataSource {
  const isPostgres = url.startsWith('postgres');
  return new DataSource({
    type: isPostgres ? 'postgres' : 'mysql',
    url,
    entities: [StockEntity],
    // Connections stay open while the other process has its turn.
    extra: isPostgres ? { idleTimeoutMillis: 0 } : {},
  });
}

export async function openTypeorm(url: string): Promise<Database> {
  const dataSource = await createDataSource(url).initialize();
  const table = dataSource.driver.escape('Stock');
  const byId = `WHERE id = ${dataSource.driver.createParameter('id', 0)}`;
  const sessionOf = (manager: EntityManager): Session => ({
    readQuantity: async (id) =>
      (await manager.query<{ quantity: number }[]>(`SELECT quantity FROM ${table} ${byId}`, [id]))[0]
        .quantity,
    writeQuantity: (id) => manager.query(`UPDATE ${table} SET quantity = ${QUANTITY} ${byId}`, [id]),
    lockRow: (id) => manager.query(`SELECT id FROM ${table} ${byId} FOR UPDATE`, [id]),
    findStocks: (count) => manager.findBy(StockEntity, { id: LessThan(count) }),
    select: (sql) => manager.query(sql),
    execute: (sql) => manager.query(sql),
    transaction: (work) => manager.transaction((inner) => work(sessionOf(inner))),
  });
  return { session: sessionOf(dataSource.manager), provider: { provide: DataSource, useValue: dataSource } };
}
