/** What the library says if an import starts more calls of `typeormLock()` than its connections can serve. */
import { ConsoleLogger } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, LockService, memoryLock } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { printed } from '../support/printed';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();
let app: TestingModule;
let locks: LockService;

beforeAll(() => bench.open(anyPostgres));
beforeEach(async () => {
  const strategies = { strategy: typeormLock({ maxConnections: 2 }), strategies: { jobs: memoryLock() } };
  app = await Test.createTestingModule({
    imports: [LockModule.forRoot(strategies)],
    providers: [{ provide: DataSource, useValue: bench.dataSource }],
  })
    .setLogger(new ConsoleLogger())
    .compile();
  locks = (await app.init()).get(LockService);
});
afterEach(() => app.close());
afterAll(() => bench.close());

/** Two connections need ten seconds for these calls. Resolves to the errors. */
async function importRows(options = {}): Promise<readonly string[]> {
  const restock = (id: number) =>
    locks.run(`stock:${id}`, () => bench.dataSource.query('SELECT pg_sleep(0.1)'), options);
  const results = await Promise.allSettled(Array.from({ length: 200 }, (_, id) => restock(id)));
  return results.flatMap((result) => (result.status === 'rejected' ? String(result.reason) : []));
}

const CURES = /start fewer at a time, or raise waitTime/;

it.each<[string, () => Promise<readonly string[]>]>([
  ['on their own', importRows],
  ['inside a job', () => locks.run('import', () => importRows(), { strategy: 'jobs' })],
])('the error and the log name the cures for calls %s, and no other cause', async (_, run) => {
  const errors = await run();
  expect(errors.join()).toMatch(CURES);
  expect(printed()).toMatch(CURES);
  expect([...errors, printed()].join()).not.toMatch(/deadlock|blocked table|narrower key|lower waitTime/);
});

it('a longer waitTime serves all calls', async () => {
  expect(await importRows({ waitTime: '2m' })).toEqual([]);
});
