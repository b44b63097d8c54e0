import { DistributedLock } from 'nestjs-distributed-lock';
import { lockedRow } from 'nestjs-distributed-lock/typeorm';
import { type EntityManager, EntitySchema, type QueryRunner } from 'typeorm';
import { describeOnDatabases, outcome } from '../../support/typeorm/lock-bench';
import { Order } from '../../support/typeorm/stock.entity';
import { closeApplications, gate, startCalls, times } from './application';
import { askIdle, AT_ACQUIRE, type Hook, HOOKS, onRunnersOf, tenant, unwrapAll, wrap } from './hooks';

const TENANTS = ['a', 'b', 'c'];
const CALLERS = 9;

/** Exists only for a tenant: by the `search_path` on PostgreSQL, and by a view with a variable elsewhere. */
const Shelf = new EntitySchema<{ id: number; owner: string }>({
  name: 'shelf',
  columns: { id: { type: 'int', primary: true }, owner: { type: 'varchar' } },
});
const MAPPED = { resources: { shelf: Shelf } };

describeOnDatabases('the hooks of an application', (bench, isPostgres) => {
  const set = (name = tenant.getStore() ?? '') =>
    isPostgres ? `SET search_path = ${name || 'public'}, public` : `SET @tenant = '${name}'`;
  const who = `SELECT ${isPostgres ? "nullif(current_schema, 'public')" : "nullif(@tenant, '')"} AS name`;
  const lockOf = (owner: string, id: number) =>
    `SELECT 1 FROM ${isPostgres ? `${owner}.shelf` : 'shelves'} WHERE owner = '${owner}' AND id = ${id} FOR UPDATE`;
  const open = (poolSize = 4) => bench.openDataSource({ poolSize, more: { entities: [Shelf] } });
  const hookOf = (title: string) => HOOKS.find((hook) => hook.title.startsWith(title)) as Hook;
  const nothing = () => Promise.resolve();

  beforeAll(async () => {
    const send = (sql: string) => bench.dataSource.query(sql);
    const columns = '(owner varchar(8), id int, PRIMARY KEY (owner, id))';
    if (!isPostgres) {
      await send(`CREATE TABLE shelves ${columns}`);
      await send('CREATE FUNCTION tenant() RETURNS varchar(8) DETERMINISTIC RETURN @tenant');
      await send('CREATE VIEW shelf AS SELECT * FROM shelves WHERE owner = tenant()');
    }
    for (const name of TENANTS) {
      if (isPostgres) await send(`CREATE SCHEMA ${name}; CREATE TABLE ${name}.shelf ${columns}`);
      await send(
        `INSERT INTO ${isPostgres ? `${name}.shelf` : 'shelves'} SELECT '${name}', seq FROM ${bench.series(CALLERS)}`,
      );
    }
  });

  afterEach(async () => {
    unwrapAll();
    await closeApplications();
  });

  /** What each caller has seen. Every fourth one fails, and so rolls back. */
  async function observe(hook: Hook, kind: string, poolSize: number) {
    const source = await open(poolSize);
    if (hook.isEarly) hook.install(source, set);
    const call = await startCalls(
      source,
      kind === 'transaction: true' ? undefined : kind === 'row' ? MAPPED : {},
    );
    await askIdle(source, poolSize, who);
    if (!hook.isEarly) hook.install(source, set);
    const visit = (index: number, id: number) => {
      const owner = TENANTS[index % 3];
      const work = async (manager: EntityManager) => {
        const first = await (kind === 'row' ? lockedRow(Shelf) : manager.findOneBy(Shelf, { id }));
        if (kind === 'row')
          expect(await bench.dataSource.query(`${lockOf(owner, id)} SKIP LOCKED`)).toEqual([]);
        const seen = `${first?.owner} ${(await manager.findOneBy(Shelf, { id }))?.owner}`;
        if (index % 4 === 3) throw new Error(seen);
        return seen;
      };
      const locked = () => call(`shelf:${id}`, () => work(source.manager));
      const run = () => (kind === 'TypeORM' ? source.transaction(work) : locked());
      return tenant.run(owner, run).catch((error: Error) => error.message);
    };
    const hot = await times(CALLERS, (index) => visit(index, 1));
    const apart = await times(CALLERS, (index) => visit(index, index + 1));
    const idle = hook.resets ? await askIdle(source, poolSize, who) : [];
    unwrapAll();
    await closeApplications();
    await source.destroy();
    return { hot, apart, idle };
  }

  it.each([...HOOKS, AT_ACQUIRE])('give each call its tenant by $title', async (hook) => {
    const poolSize = hook === AT_ACQUIRE ? CALLERS + 3 : 4;
    const plain = await observe(hook, 'TypeORM', poolSize);
    expect(plain.hot).toEqual(plain.hot.map((_, index) => `${TENANTS[index % 3]} ${TENANTS[index % 3]}`));
    for (const kind of ['typeormLock()', 'row', 'transaction: true'])
      expect({ kind, ...(await observe(hook, kind, poolSize)) }).toEqual({ kind, ...plain });
  });

  it.each(['query, reset after each: on the driver', 'connect, reset in release: on the class of data'])(
    'hold for a nested row and inside a transaction, by %s',
    async (title) => {
      const source = await open();
      const call = await startCalls(source, MAPPED);
      hookOf(title).install(source, set);
      const read = () =>
        call('shelf:2', async () => [await lockedRow(Shelf), ...(await source.query<[]>(who))]);
      const right = [{ id: 2, owner: 'b' }, { name: 'b' }];
      expect(await tenant.run('b', () => call('shelf:1', read))).toEqual(right);
      expect(await tenant.run('b', () => source.transaction('READ COMMITTED', read))).toEqual(right);
    },
  );

  it('may give each runner of one call another tenant', async () => {
    const source = await open();
    const call = await startCalls(source, {});
    onRunnersOf(source, (runner) => {
      const own = set();
      wrap(runner, 'query', async (query: (sql: string) => Promise<unknown>, sql: string) => {
        await query(own);
        return query(sql).finally(() => query(set('')));
      });
    });
    const askAll = () => times(3, (index) => tenant.run(TENANTS[index], () => source.query<[]>(who)));
    const right = TENANTS.map((name) => [{ name }]);
    expect(await tenant.run('a', () => call('key', askAll))).toEqual(right);
    expect(await tenant.run('a', () => source.transaction(() => call('key', askAll)))).toEqual(right);
  });

  it('leave a mapped row busy, missing or awaited as without them', async () => {
    const source = await open();
    const call = await startCalls(source, MAPPED);
    hookOf('startTransaction').install(source, set);
    const other = bench.dataSource.createQueryRunner();
    await other.startTransaction();
    await other.query(lockOf('a', 3));
    const lock = (name: string, key: string, options = {}) =>
      outcome(tenant.run(name, () => call(key, nothing, options)));
    expect(await lock('a', 'shelf:3', { waitTime: 0, holdAtLeast: 600_000 })).toBe('LOCK_BUSY');
    expect(await lock('b', 'shelf:3', { waitTime: 0 })).toBe('fine');
    expect(await lock('a', 'shelf:77')).toBe('LOCK_TARGET_NOT_FOUND');
    const controller = new AbortController();
    const aborted = lock('a', 'shelf:3', { signal: controller.signal });
    await bench.untilWaiting('shelf.*FOR UPDATE');
    controller.abort(new Error('enough'));
    expect(await aborted).toBe('enough');
    const waiting = lock('a', 'shelf:3');
    await bench.untilWaiting('shelf.*FOR UPDATE');
    await other.commitTransaction().finally(() => other.release());
    expect(await waiting).toBe('fine');
  });

  it.each(['createQueryRunner', 'startTransaction', 'commitTransaction'])(
    'fail a call with their own error in %s',
    async (method) => {
      const source = await open(1);
      const call = await startCalls(source, MAPPED);
      hookOf('afterTransactionStart').install(source, set);
      const refuse = (target: object) =>
        wrap(target, method, () => {
          throw new Error('no tenant');
        });
      if (method === 'createQueryRunner') refuse(source);
      else onRunnersOf(source, refuse);
      const lock = () => outcome(tenant.run('a', () => call('shelf:1', nothing)));
      expect(await lock()).toBe('no tenant');
      unwrapAll();
      expect(await lock()).toBe('fine');
    },
  );

  it('cost the pool no connection, and leave no tenant, if release() throws', async () => {
    const source = await open(1);
    const call = await startCalls(source, {});
    onRunnersOf(source, (runner) => wrap(runner, 'release', () => Promise.reject(new Error('no reset'))));
    await call('key', () => source.query(set('a')));
    expect(await askIdle(source, 1, who)).toEqual([{ name: null }]);
  });

  it('hear no commit if the lock is lost while one of them runs', async () => {
    const source = await open();
    const call = await startCalls(source, {});
    const heard: unknown[] = [];
    const rolledBack = gate();
    source.subscribers.push({
      beforeTransactionCommit: ({ queryRunner }) =>
        outcome(queryRunner.query('ROLLBACK')).then(() => rolledBack.opened),
      afterTransactionCommit: () => void heard.push('commit'),
      afterTransactionRollback: () => void (heard.push(tenant.getStore()), rolledBack.open()),
    });
    expect(await outcome(tenant.run('a', () => call('key', nothing)))).toBe('LOCK_CONFIGURATION');
    expect(heard).toEqual(['a']);
  });

  it.each(['START TRANSACTION', 'COMMIT'])(
    'leave the next transaction alone if a call fails during their %s',
    async (statement) => {
      const source = await bench.openDataSource({ poolSize: 1 });
      const call = await startCalls(source, {});
      const [failed, end] = [gate(), gate()];
      source.subscribers.push({
        async beforeQuery({ query, queryRunner }) {
          if (query !== statement || tenant.getStore() === undefined) return;
          await outcome(queryRunner.query('ROLLBACK'));
          failed.open();
          await end.opened;
        },
      });
      const calling = outcome(tenant.run('a', () => call('key', nothing)));
      await failed.opened;
      const undone = source.transaction(async (manager) => {
        await manager.insert(Order, { buyer: 'next' });
        throw new Error('undo');
      });
      const ends = [await outcome(undone), await outcome(source.transaction(nothing))];
      end.open();
      expect(await calling).not.toBe('fine');
      const { affected } = await source.manager.delete(Order, { buyer: 'next' });
      expect([...ends, affected]).toEqual(['undo', 'fine', 0]);
    },
  );

  it('may answer every createQueryRunner() with the open runner of a test', async () => {
    const source = await bench.openDataSource();
    const call = await startCalls(source, {});
    const runner: QueryRunner = source.createQueryRunner();
    await runner.startTransaction();
    wrap(runner, 'release', nothing);
    wrap(source, 'createQueryRunner', () => runner);
    await call('key', () => source.manager.insert(Order, { buyer: 'a' }));
    expect(await source.manager.count(Order)).toBe(1);
    unwrapAll();
    await runner.rollbackTransaction().finally(() => runner.release());
    expect(await source.manager.count(Order)).toBe(0);
  });

  it('give a batch no tenant, beside calls that have one', async () => {
    const source = await open();
    const seen = new Set<unknown>();
    class Counter {
      @DistributedLock('key', { batch: 100, waitTime: 60_000 })
      async add(items: number[]): Promise<number[]> {
        for (const { name } of await source.query<{ name: unknown }[]>(who)) seen.add(name);
        return items;
      }
    }
    const counter = new Counter();
    const call = await startCalls(source, {}, undefined, { provide: Counter, useValue: counter });
    hookOf('obtainMasterConnection').install(source, set);
    await times(CALLERS, (index) =>
      tenant.run('a', () => (index % 2 ? counter.add([index]) : call('key', nothing))),
    );
    expect([...seen]).toEqual([null]);
  });
});
