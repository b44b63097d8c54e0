import postgres from '@prisma/orm-postgres/runtime';
import { contract } from '../../../../test/support/prisma/prisma/contract';
import { QUANTITY, type Database, type Session } from './database';

type Client = ReturnType<typeof connect>;

export async function openPrisma8(url: string): Promise<Database> {
  const client = connect(url);
  const session = sessionOf(client);
  // Prisma connects at its first query, and TypeORM at the startup.
  await session.readQuantity(0);
  return { session, provider: { provide: 'PRISMA', useValue: client } };
}

function connect(url: string): ReturnType<typeof postgres<typeof contract>> {
  // Connections stay open while the other process has its turn.
  return postgres({ contract, url, poolOptions: { idleTimeoutMillis: 0 }, verifyContractSignature: false });
}

interface Transactions {
  transaction<T>(work: (tx: Queries & Transactions) => Promise<T>): Promise<T>;
}

type Queries = Pick<Client, 'orm' | 'raw' | 'query' | 'execute'>;

function sessionOf(client: Queries & Transactions): Session {
  const { sql } = client.raw;
  const inline = (text: string): ReturnType<typeof sql> => sql(Object.assign([text], { raw: [text] }));
  return {
    async readQuantity(id) {
      const read = sql`SELECT quantity FROM "Stock" WHERE id = ${id}`.returnsRow({ quantity: 'pg/int4@1' });
      return (await client.query(read.build()))[0].quantity;
    },
    writeQuantity: (id) =>
      client.execute(sql`UPDATE "Stock" SET quantity = ${QUANTITY} WHERE id = ${id}`.affectedCount().build()),
    lockRow: (id) =>
      client.execute(sql`SELECT id FROM "Stock" WHERE id = ${id} FOR UPDATE`.affectedCount().build()),
    findStocks: (count) =>
      client.orm.public.Stock.where(({ id }) => id.lt(count))
        .all()
        .toArray(),
    select: (text) =>
      client.query(inline(text).returnsRow({ found: 'pg/text@1' }).build()).toArray() as Promise<never>,
    execute: (text) => client.execute(inline(text).affectedCount().build()),
    transaction: (work) => client.transaction((inner) => work(sessionOf(inner))),
  };
}
