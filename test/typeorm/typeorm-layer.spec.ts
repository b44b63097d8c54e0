/** One short case each of what `tenants`, `runners` and `test/programs` test at length. */
import { addBuses, unitOfWork } from './runners/event-buses';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';
import { closeApplications, startCalls, times } from './tenants/application';
import { tenant } from './tenants/hooks';

describe('a transactional call of TypeORM', () => {
  const bench = new LockBench();

  async function start() {
    const source = await bench.openDataSource({ poolSize: 2 });
    return { source, call: await startCalls(source, {}) };
  }

  beforeAll(() => bench.open(anyPostgres));
  afterEach(closeApplications);
  afterAll(() => bench.close());

  it('runs as the tenant of its caller, and leaves none behind', async () => {
    const { source, call } = await start();
    source.subscribers.push({
      afterTransactionStart: ({ queryRunner }) =>
        queryRunner.query(`SET app.tenant = '${tenant.getStore()}'`),
      afterTransactionCommit: ({ queryRunner }) => queryRunner.query('RESET app.tenant'),
    });
    const who = async () =>
      (await source.query<{ name?: string }[]>("SELECT current_setting('app.tenant', true) AS name"))[0]
        .name ?? '';
    expect(await times(3, (index) => tenant.run(`t${index}`, () => call('key', who)))).toEqual([
      't0',
      't1',
      't2',
    ]);
    expect(await times(2, who)).toEqual(['', '']);
  });

  it('lets subscribers publish the events of each committed runner', async () => {
    const { source, call } = await start();
    const published = addBuses(source.subscribers);
    const store = async (buyer: string) => {
      const runner = source.createQueryRunner();
      await runner.startTransaction();
      await runner.manager.save(Order, { buyer });
      await (buyer === 'b' ? runner.rollbackTransaction() : runner.commitTransaction());
      await runner.release();
    };
    await call('key', async () => {
      for (const buyer of 'abc') await unitOfWork.run([], () => store(buyer));
    });
    for (const [bus, sent] of Object.entries(published())) expect([bus, ...sent]).toEqual([bus, 'a', 'c']);
  });

  it('ends though its hook queries a pool that other code fills', async () => {
    const { source, call } = await start();
    await source.createQueryRunner().connect();
    source.subscribers.push({ afterTransactionCommit: () => source.query('SELECT 1') });
    expect(await call('key', () => Promise.resolve('done'))).toBe('done');
  });
});
