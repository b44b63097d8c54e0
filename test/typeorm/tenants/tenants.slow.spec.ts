import { fork, type ChildProcess } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { compiledWorker } from '../../support/compiled-worker';
import { eventually } from '../../support/eventually';
import { sharedRedis, type SharedServer } from '../../support/servers/shared-server';
import { anyPostgres, LockBench } from '../../support/typeorm/lock-bench';

const bench = new LockBench();
let redis: SharedServer;
let servers: ChildProcess[] = [];
let filesOfTypeorm: unknown[];
const numbers: unknown[] = [];

const answers = async (): Promise<unknown[]> =>
  (await Promise.all(servers.map(async (server) => (await once(server, 'message'))[0] as unknown))).flat();

function ask(order: number[] | 'count'): Promise<unknown[]> {
  for (const server of servers) server.send(order);
  return answers();
}

beforeAll(async () => {
  redis = await sharedRedis();
  await bench.open(anyPostgres);
  await bench.dataSource.query('CREATE TABLE invoice (tenant int)');
  const [worker, prefix] = [compiledWorker(join(__dirname, 'tenants.worker.ts')), `${randomUUID()}:`];
  servers = [1, 2].map(() =>
    fork(worker, [bench.server.url, redis.url, prefix], { execArgv: ['--expose-gc'] }),
  );
  filesOfTypeorm = await answers();
  for (let first = 0; first < 200; first += 5)
    numbers.push(...(await ask([0, 1, 2, 3, 4].map((index) => first + index))));
}, 600_000);

afterAll(async () => {
  for (const server of servers) server.kill();
  await Promise.all([bench.close(), redis.stop()]);
});

describe('two servers with a data source for each of 200 tenants', () => {
  it('load no TypeORM until the application does', () => {
    expect(filesOfTypeorm).toEqual([]);
  });

  it('give no invoice number twice', () => {
    expect(new Set(numbers).size).toBe(800);
  });

  it('keep no destroyed data source in memory', async () => {
    await eventually('all are collected', async () => {
      // Each count is a full garbage collection in both servers.
      await sleep(1_000);
      return (await ask('count')).every((count) => count === 0);
    });
  });
});
