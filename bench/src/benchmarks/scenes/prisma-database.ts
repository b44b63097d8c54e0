import { PrismaPg } from '@prisma/adapter-pg';
import { PrismaClient, type Prisma } from '../../../../test/support/prisma/generated/prisma/client';
import { QUANTITY, type Database, type Session } from './database';

export async function openPrisma(connectionString: string): Promise<Database> {
  const client = new PrismaClient({
    // Connections stay open while the other process has its turn.
    adapter: new PrismaPg({ connectionString, idleTimeoutMillis: 0 }),
    transactionOptions: { timeout: 60_000 },
  });
  const session = sessionOf(client);
  // Prisma connects at its first query, and TypeORM at the startup.
  await session.readQuantity(0);
  return { session, provider: { provide: 'PRISMA', useValue: client } };
}

function sessionOf(client: Prisma.TransactionClient): Session {
  return {
    readQuantity: async (id) =>
      (await client.$queryRaw<{ quantity: number }[]>`SELECT quantity FROM "Stock" WHERE id = ${id}`)[0]
        .quantity,
    writeQuantity: (id) => client.$executeRaw`UPDATE "Stock" SET quantity = ${QUANTITY} WHERE id = ${id}`,
    lockRow: (id) => client.$queryRaw`SELECT id FROM "Stock" WHERE id = ${id} FOR UPDATE`,
    findStocks: (count) => client.stock.findMany({ where: { id: { lt: count } } }),
    select: (sql) => client.$queryRawUnsafe(sql),
    execute: (sql) => client.$executeRawUnsafe(sql),
    transaction: (work) => client.$transaction((inner) => work(sessionOf(inner))),
  };
}
