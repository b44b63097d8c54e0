import { knex } from 'knex';
import { createLocks, memoryLock, outsideLocks } from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';
import { sharedPostgres } from '../support/servers/shared-server';
import { loaderOf } from './page';

it('sends a lazy query only as rule 3 shows, and logs its error', async () => {
  const { inBackground } = loaderOf('docs/five-rules.md')('./in-background') as {
    inBackground: (query: unknown, log: (error: unknown) => void) => void;
  };
  const server = await sharedPostgres();
  const db = knex({ client: 'pg', connection: server.url, pool: { min: 0, max: 1 } });
  const errors: unknown[] = [];
  try {
    await using locks = await createLocks({ strategy: memoryLock() });
    await db.raw('CREATE TABLE audit (id int)');
    await locks.run('order:1', () => {
      void outsideLocks(() => db('audit').insert({ id: 1 }));
      for (const table of ['audit', 'missing'])
        inBackground(db(table).insert({ id: 2 }), (error) => errors.push(error));
    });
    await eventually('the last query has failed', () => errors.length > 0);
    expect(await db('audit')).toEqual([{ id: 2 }]);
  } finally {
    await db.destroy();
    await server.stop();
  }
});
