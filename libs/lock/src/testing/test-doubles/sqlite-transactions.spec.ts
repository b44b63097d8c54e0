import { setImmediate as nextTurn } from 'node:timers/promises';
import { Injectable, type DynamicModule } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { getDataSourceToken, TypeOrmModule } from '@nestjs/typeorm';
import { Column, DataSource, Entity, PrimaryGeneratedColumn } from 'typeorm';
import {
  afterCommit,
  DistributedLock,
  LockLostError,
  LockModule,
  LockService,
  memoryLock,
  outsideLocks,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { LockTestingModule, replaceLocks, TestLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { gate } from '../strategy-contract/assertions';

@Entity()
class Note {
  @PrimaryGeneratedColumn()
  id!: number;

  @Column('text')
  text!: string;
}

@Injectable()
class Notes {
  constructor(private readonly dataSource: DataSource) {}

  @DistributedLock('note:<text>', { transaction: true })
  async write(text: string, then?: () => unknown): Promise<void> {
    await this.dataSource.getRepository(Note).save({ text });
    await then?.();
  }
}

const sqlite = (name?: string): DynamicModule =>
  TypeOrmModule.forRoot({ name, type: 'sqljs', entities: [Note], synchronize: true, retryAttempts: 0 });

const fail = (): Promise<never> => Promise.reject(new Error('failed'));

let app: TestingModule;
let locks: TestLocks;
let notes: Notes;

async function start(imports: DynamicModule[], isReplaced = true): Promise<void> {
  const builder = Test.createTestingModule({ imports, providers: [Notes] });
  if (isReplaced) replaceLocks(builder, locks);
  app = await builder.compile();
  app.useLogger(false);
  notes = (await app.init()).get(Notes);
}

async function stored(name?: string): Promise<string[]> {
  const rows = await app.get<DataSource>(getDataSourceToken(name)).manager.find(Note);
  return rows.map(({ text }) => text).sort();
}

beforeEach(() => (locks = new TestLocks()));
afterEach(() => app.close());

const transactions = typeormTransactions();

describe.each([
  [
    'replaceLocks() of redisLock()',
    () =>
      start([
        sqlite(),
        LockModule.forRoot({ strategy: redisLock({ url: 'redis://127.0.0.1:1' }), transactions }),
      ]),
  ],
  [
    'replaceLocks() of typeormLock()',
    () => start([sqlite(), LockModule.forRoot({ strategy: typeormLock(), transactions })]),
  ],
  ['forTest()', () => start([sqlite(), LockTestingModule.forTest({ locks, transactions })], false)],
])('transaction: true on SQLite, with %s', (_name, startApplication) => {
  beforeEach(startApplication);

  it('commits a call, and rolls back one that throws', async () => {
    await notes.write('kept');
    await expect(notes.write('undone', fail)).rejects.toThrow('failed');
    expect(await stored()).toEqual(['kept']);
  });
});

describe('transaction: true on SQLite', () => {
  beforeEach(() => start([sqlite(), LockModule.forRoot({ strategy: memoryLock(), transactions })]));

  it('rolls back a call that has lost its lock', async () => {
    await expect(notes.write('a', () => locks.makeLost('note:a'))).rejects.toThrow(LockLostError);
    expect(await stored()).toEqual([]);
  });

  it('rolls back only the failing ones of parallel calls', async () => {
    const slowFailure = (): Promise<never> => nextTurn().then(fail);
    await Promise.allSettled([notes.write('a', slowFailure), notes.write('b'), notes.write('c', fail)]);
    expect(await stored()).toEqual(['b']);
  });

  it('rolls back only the failing ones of nested calls', async () => {
    await notes.write('outer', () => Promise.allSettled([notes.write('a', fail), notes.write('b')]));
    expect(await stored()).toEqual(['b', 'outer']);
  });

  it('rolls back nested calls and transactions with their caller', async () => {
    const nested = async (): Promise<void> => {
      await notes.write('call');
      await app.get(DataSource).transaction((manager) => manager.save(Note, { text: 'transaction' }));
      await fail();
    };
    await expect(notes.write('outer', nested)).rejects.toThrow('failed');
    expect(await stored()).toEqual([]);
  });

  it("is rolled back with the application's transaction around it", async () => {
    const around = app.get(DataSource).transaction(() => notes.write('a').then(fail));
    await expect(around).rejects.toThrow('failed');
    expect(await stored()).toEqual([]);
  });

  it('keeps the lock of a nested call until the commit', async () => {
    await notes.write('outer', async () => {
      await notes.write('inner');
      expect(await locks.isHeld('note:inner')).toBe(true);
    });
    expect(await locks.isHeld('note:inner')).toBe(false);
  });

  it('gives a call that outlives its caller a transaction of its own', async () => {
    const committed = gate();
    let late: Promise<void> | undefined;
    await notes.write('outer', () => void (late = committed.passed.then(() => notes.write('late', fail))));
    committed.open();
    await expect(late).rejects.toThrow('failed');
    expect(await stored()).toEqual(['outer']);
  });

  it('keeps a call from outsideLocks when its caller is rolled back', async () => {
    let outside: Promise<void> | undefined;
    const startAndFail = (): Promise<never> => {
      outside = outsideLocks(() => notes.write('outside'));
      return nextTurn().then(fail);
    };
    await expect(notes.write('outer', startAndFail)).rejects.toThrow('failed');
    await outside;
    expect(await stored()).toEqual(['outside']);
  });

  it('runs afterCommit only for what is stored', async () => {
    const told: string[] = [];
    const tell = (text: string): void => void afterCommit(() => void told.push(text));
    await notes.write('outer', async () => {
      tell('outer');
      await notes.write('inner', () => tell('inner'));
      await notes.write('undone', () => (tell('undone'), fail())).catch(() => undefined);
      expect(told).toEqual([]);
    });
    await notes.write('failed', () => (tell('failed'), fail())).catch(() => undefined);
    await nextTurn();
    expect(told).toEqual(['outer', 'inner']);
  });
});

describe('transaction: true on SQLite', () => {
  it.each([
    [{ dataSource: 'other' }, true],
    [{}, 'other'],
  ])('uses the data source of %j and transaction: %j', async (options, transaction) => {
    await start([
      sqlite(),
      sqlite('other'),
      LockModule.forRoot({ strategy: memoryLock(), transactions: typeormTransactions(options) }),
    ]);
    const other = app.get<DataSource>(getDataSourceToken('other'));
    const write = (): Promise<never> => other.manager.save(Note, { text: 'a' }).then(fail);
    await expect(app.get(LockService).run('a', write, { transaction })).rejects.toThrow('failed');
    expect(await stored('other')).toEqual([]);
  });

  it('is still refused outside tests', async () => {
    await start([sqlite(), LockModule.forRoot({ strategy: memoryLock(), transactions })], false);
    await expect(notes.write('a')).rejects.toThrow(/can't use a data source of type "sqljs"/);
  });
});
