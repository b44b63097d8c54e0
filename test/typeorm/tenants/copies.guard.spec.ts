import { DataSource, type QueryRunner } from 'typeorm';
import { describeWithTwin, outcome } from '../../support/typeorm/lock-bench';
import { Order } from '../../support/typeorm/stock.entity';
import { closeApplications, startCalls } from './application';
import { onRunnersOf, wrap } from './hooks';

describeWithTwin('MariaDB', 'a copy of a data source', (bench, isPostgres) => {
  const set = (name: string) => `SET ${isPostgres ? 'app.' : '@'}tenant = '${name}'`;
  const who = `SELECT ${isPostgres ? "current_setting('app.tenant', true)" : '@tenant'} AS name`;

  function asTenant(runner: QueryRunner) {
    wrap(runner, 'query', async (query: QueryRunner['query'], sql: string) => {
      await query(set('a'));
      return query(sql).finally(() => query(set(''))) as unknown;
    });
    return runner;
  }

  class ForTenant extends DataSource {
    override createQueryRunner() {
      return asTenant(super.createQueryRunner());
    }
  }

  const assigned = (source: DataSource) => Object.assign(new DataSource(source.options), source);
  const derived = (source: DataSource) => Object.create(source) as DataSource;
  const withDriver = (copy: DataSource) => {
    copy.driver = Object.create(copy.driver) as DataSource['driver'];
    onRunnersOf(copy.driver, asTenant);
    return copy;
  };
  const wrapped = (copy: DataSource) => (onRunnersOf(copy, asTenant), copy);

  afterEach(closeApplications);

  it.each<[string, (source: DataSource) => DataSource]>([
    ['a subclass', (source) => Object.assign(new ForTenant(source.options), source)],
    ['Object.assign and a driver', (source) => withDriver(assigned(source))],
    ['Object.create and a driver', (source) => withDriver(derived(source))],
    ['Object.assign and a wrapper', (source) => wrapped(assigned(source))],
    ['Object.create and a wrapper', (source) => wrapped(derived(source))],
    ['a wrapper of the original', (source) => assigned(wrapped(source))],
  ])('keeps its tenant outside and inside a call, with %s', async (_title, copyOf) => {
    const source = await bench.openDataSource();
    const call = await startCalls(source, {});
    const copy = copyOf(source);
    const ask = async () => (await Promise.all([copy.query<[]>(who), copy.query<[]>(who)])).flat();
    expect([...(await ask()), ...(await call('key', ask))]).toEqual(Array(4).fill({ name: 'a' }));
  });

  it('gives a wrapper of its own a connection of its own', async () => {
    const source = await bench.openDataSource();
    const call = await startCalls(source, {});
    const copy = derived(source);
    onRunnersOf(copy, (runner) =>
      wrap(runner, 'query', (query: QueryRunner['query'], sql: string) =>
        query(set('b')).then(() => query(sql)),
      ),
    );
    const seen = await call('key', async () => {
      await source.query(set('a'));
      return [...(await copy.query<[]>(who)), ...(await source.query<[]>(who))];
    });
    expect(seen).toEqual([{ name: 'b' }, { name: 'a' }]);
  });

  it.each([assigned, derived, (source: DataSource) => new Proxy(source, {})])(
    'joins a call if it has no runners of its own: %p',
    async (copyOf) => {
      const source = await bench.openDataSource();
      const call = await startCalls(source, {});
      const failing = call('key', async () => {
        await copyOf(source).query("INSERT INTO stock_order (buyer) VALUES ('a')");
        throw new Error('undo');
      });
      expect([await outcome(failing), await source.manager.count(Order)]).toEqual(['undo', 0]);
    },
  );
});
