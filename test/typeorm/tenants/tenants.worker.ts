/** A server that loads TypeORM only at its first order, and opens a data source per tenant. It answers each message once. */
import 'reflect-metadata';
import { setTimeout as sleep } from 'node:timers/promises';
import { NestFactory } from '@nestjs/core';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import type { EntityManager } from 'typeorm';

const [database, url, prefix] = process.argv.slice(2);
const opened: WeakRef<object>[] = [];

/** Resolves to the numbers of two invoices. */
async function bill(locks: LockService, tenant: number): Promise<string[]> {
  const { DataSource } = await import('typeorm');
  const source = await new DataSource({ type: 'postgres', url: database }).initialize();
  opened.push(new WeakRef(source));
  const next = async (manager: EntityManager): Promise<string> => {
    const [{ count }] = await manager.query<{ count: string }[]>(
      'SELECT count(*) FROM invoice WHERE tenant = $1',
      [tenant],
    );
    await manager.query('INSERT INTO invoice VALUES ($1)', [tenant]);
    return `${tenant}/${count}`;
  };
  const invoice = (): Promise<string> =>
    source.transaction(async (manager) =>
      sleep(20, await locks.run(`invoice:${tenant}`, () => next(manager))),
    );
  return Promise.all([invoice(), invoice()]).finally(() => source.destroy());
}

function countSources(): number {
  globalThis.gc?.();
  return opened.filter((source) => source.deref()).length;
}

async function main(): Promise<void> {
  const module = LockModule.forRoot({
    strategy: redisLock({ url, prefix }),
    defaults: { waitTime: '1m', ttl: '1m' },
  });
  const locks = (
    await NestFactory.createApplicationContext({ module: class App {}, imports: [module] }, { logger: false })
  ).get(LockService);
  process.on('message', (order: number[] | 'count') => {
    if (order === 'count') process.send?.(countSources());
    else
      void Promise.all(order.map((tenant) => bill(locks, tenant))).then((all) => process.send?.(all.flat()));
  });
  process.on('disconnect', () => process.exit());
  process.send?.(Object.keys(require.cache).filter((path) => path.includes('/node_modules/typeorm/')));
}

void main();
