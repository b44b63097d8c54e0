import { setImmediate as nextTurn } from 'node:timers/promises';
import { Injectable, type Provider } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { getDataSourceToken } from '@nestjs/typeorm';
import {
  afterCommit,
  DistributedLock,
  Leader,
  LockLostError,
  LockModule,
  LockService,
  memoryLock,
  type LockModuleOptions,
  type LockOptions,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { replaceLocks, type TestLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type DataSourceOptions, EntitySchema } from 'typeorm';
import { eventually } from '../support/eventually';
import {
  sharedMariadb,
  sharedMysql,
  sharedPostgres,
  type SharedServer,
} from '../support/servers/shared-server';

const Note = new EntitySchema<{ text: string }>({
  name: 'note',
  columns: { text: { type: 'varchar', length: 20, primary: true } },
});

const fail = (): Promise<never> => Promise.reject(new Error('failed'));

let app: TestingModule;
let locks: TestLocks;

async function start(options: LockModuleOptions, providers: Provider[]): Promise<void> {
  const builder = Test.createTestingModule({ imports: [LockModule.forRoot(options)], providers });
  locks = replaceLocks(builder);
  app = await builder.compile();
  app.useLogger(false);
  await app.init();
}

afterEach(() => app.close());

describe.each([
  ['sqljs', undefined],
  ['postgres', sharedPostgres],
  ['mariadb', sharedMariadb],
  ['mysql', sharedMysql],
])('typeormLock() under replaceLocks(), on %s without the lock table', (type, startServer) => {
  let server: SharedServer | undefined;
  let source: DataSource;

  const startWith = (options: LockModuleOptions, name?: string, ...more: Provider[]) =>
    start(options, [{ provide: getDataSourceToken(name), useValue: source }, ...more]);
  const stored = async () => (await source.manager.find(Note)).map(({ text }) => text).sort();
  const write = (text: string, then?: () => unknown, options: LockOptions = {}, key = `note:${text}`) =>
    app.get(LockService).run(
      key,
      async () => {
        await source.getRepository(Note).save({ text });
        await then?.();
      },
      options,
    );

  beforeAll(async () => {
    server = await startServer?.();
    source = new DataSource({ type, url: server?.url, entities: [Note] } as DataSourceOptions);
    await (await source.initialize()).synchronize();
  }, 120_000);
  beforeEach(() => source.query('DELETE FROM note'));
  afterAll(async () => {
    await source.destroy();
    await server?.stop();
  }, 60_000);

  it.each([
    ['no options', {}],
    ['a named data source', { dataSource: 'other' }],
  ])('rolls back only the calls that throw, with %s', async (_name, options: { dataSource?: string }) => {
    await startWith({ strategy: typeormLock(options) }, options.dataSource);
    await Promise.allSettled([write('a', fail), write('b'), write('c', fail)]);
    expect(await stored()).toEqual(['b']);
  });

  it('gives nested calls a savepoint, and runs afterCommit for what is stored', async () => {
    await startWith({ strategy: typeormLock() });
    const told: string[] = [];
    const tell = (text: string) => afterCommit(() => told.push(text));
    await write('outer', async () => {
      await Promise.allSettled([write('a', () => (tell('a'), fail())), write('b', () => tell('b'))]);
      await Promise.all(['c', 'd'].map((text) => write(text, undefined, {}, 'note:outer')));
      await nextTurn();
      expect([told, await locks.isHeld('note:b')]).toEqual([[], true]);
    });
    await expect(write('e', () => write('f', () => tell('f')).then(fail))).rejects.toThrow('failed');
    await nextTurn();
    expect([await stored(), told]).toEqual([['b', 'c', 'd', 'outer'], ['b']]);
  });

  it("joins the application's transactions, inside and around it", async () => {
    await startWith({ strategy: typeormLock() });
    await expect(source.transaction(() => write('a').then(fail))).rejects.toThrow('failed');
    const inner = () => source.transaction((manager) => manager.save(Note, { text: 'c' })).then(fail);
    await expect(write('b', inner)).rejects.toThrow('failed');
    expect(await stored()).toEqual([]);
  });

  it('rolls back a call that has lost its lock', async () => {
    await startWith({ strategy: typeormLock() });
    await expect(write('a', () => locks.makeLost('note:a'))).rejects.toThrow(LockLostError);
    expect(await stored()).toEqual([]);
  });

  if (type === 'postgres') {
    it.each([
      ['returns', () => undefined],
      ['writes again', () => source.manager.insert(Note, { text: 'b' })],
    ])('names rule 4 when a method catches a duplicate key and %s', async (_then, then) => {
      await startWith({ strategy: typeormLock() });
      const duplicate = () => source.manager.insert(Note, { text: 'a' }).catch(then);
      await expect(write('a', duplicate)).rejects.toThrow(/duplicate key.*rolled back.*rule 4/);
      expect(await stored()).toEqual([]);
    });
  }

  it('rolls back a batch', async () => {
    @Injectable()
    class Notes {
      @DistributedLock('notes', { batch: 10 })
      async add(texts: string[]): Promise<void[]> {
        for (const text of texts) await source.manager.save(Note, { text });
        return fail();
      }
    }
    await startWith({ strategy: typeormLock() }, undefined, Notes);
    await expect(app.get(Notes).add(['a'])).rejects.toThrow('failed');
    expect(await stored()).toEqual([]);
  });

  it('follows the name and the resources of a strategy', async () => {
    await startWith({
      strategy: memoryLock(),
      strategies: { rows: typeormLock({ resources: { row: Note } }) },
    });
    await write('named', fail, { strategy: 'rows' }).catch(() => undefined);
    await write('claimed', fail, {}, 'row:1').catch(() => undefined);
    await write('memory', fail).catch(() => undefined);
    expect(await stored()).toEqual(['memory']);
  });

  it('gives no transaction to the resources of another strategy', async () => {
    const jobs = redisLock({ url: 'redis://127.0.0.1:1', resources: ['job'] });
    await startWith({ strategy: typeormLock(), strategies: { jobs } });
    await expect(write('a', fail, {}, 'job:1')).rejects.toThrow('failed');
    expect(await stored()).toEqual(['a']);
  });

  it("works with whenUnavailable: 'run'", async () => {
    await startWith({ strategy: typeormLock(), defaults: { whenUnavailable: 'run' } });
    await expect(write('a', fail)).rejects.toThrow('failed');
    locks.makeUnavailable();
    await write('b');
    expect(await stored()).toEqual(['b']);
  });

  it('lets a call end while one of another key waits for it', async () => {
    await startWith({ strategy: typeormLock() });
    let proceed: (() => void) | undefined;
    const first = write('a', () => new Promise<void>((resolve) => (proceed = resolve)));
    await eventually('the first call waits', () => proceed !== undefined);
    await write('b');
    proceed?.();
    await first;
    expect(await stored()).toEqual(['a', 'b']);
  });

  it('starts a leader, and takes a lock by hand', async () => {
    @Injectable()
    class Feed {
      isLeader = false;

      @Leader('feed')
      listen(): void {
        this.isLeader = true;
      }
    }
    await startWith({ strategy: typeormLock() }, undefined, Feed);
    await eventually('it leads', () => app.get(Feed).isLeader);
    const lease = await app.get(LockService).acquire('by-hand');
    await write('a');
    await lease.release();
    expect(await stored()).toEqual(['a']);
  });

  it('works together with transaction: true', async () => {
    // On MySQL that option needs the procedures, which this installs. So this test comes last.
    if (type === 'mysql') source.setOptions({ synchronize: true });
    await startWith({ strategy: typeormLock(), transactions: typeormTransactions() });
    await write('a', () => write('b', fail, { transaction: true }).catch(() => write('c')), {
      transaction: true,
    });
    await expect(write('d', () => write('e', undefined, { transaction: true }).then(fail))).rejects.toThrow(
      'failed',
    );
    expect(await stored()).toEqual(['a', 'c']);
  });
});

describe('typeormLock() under replaceLocks()', () => {
  const mock = { isInitialized: true, options: { type: 'postgres' }, transaction: jest.fn() };

  it.each([
    ['missing', []],
    ['a mock', [{ provide: DataSource, useValue: mock }]],
    ['not initialised', [{ provide: DataSource, useValue: new DataSource({ type: 'sqljs' }) }]],
  ])('runs without a transaction if the data source is %s', async (_name, providers) => {
    await start({ strategy: typeormLock() }, providers);
    await expect(app.get(LockService).run('a', () => 1)).resolves.toBe(1);
    expect(mock.transaction).not.toHaveBeenCalled();
  });
});
