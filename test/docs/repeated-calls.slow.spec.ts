/** The guides' examples that store data: called twice, and called again after a fault as the pages advise. */
import { type INestApplication, type Type, ConflictException } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockBusyError, LockLostError, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { fileOf, tablesOf } from './additions';
import { BadDay, FAULTS, type Fault } from './bad-day';
import { blocksOf, loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const ADDED = ['keys', 'after-the-commit'].map((name) => `docs/guides/${name}.md`);
const PAGES = [...ADDED, 'docs/orms/typeorm.md', 'docs/guides/lock-a-row.md', README];
const load = loaderOf(PAGES);

type Methods = Record<string, (...args: unknown[]) => Promise<unknown>>;
const classOf = (name: string) => load(`./${fileOf(name, PAGES)}`)[name] as Type<Methods>;

const ROWS = `TRUNCATE member, shop_order, label_outbox, customer, account, stock, wallet;
  INSERT INTO shop_order VALUES (1, 'open');
  INSERT INTO account VALUES (1, 9), (2, 0);
  INSERT INTO stock VALUES (1, 9), (2, 9)`;

interface Example {
  /** The class, its method, and the arguments. */
  readonly call: readonly [string, string, ...unknown[]];
  readonly key: string;
  /** A query for how often the call has taken effect. */
  readonly count: string;
}

const request = { user: { email: 'kim@example.test' } };

/** These recognize a repeated request. */
const ONCE: readonly Example[] = [
  { call: ['Teams', 'invite', 1, 'kim'], key: 'team:1', count: 'count(*) FROM member' },
  { call: ['Shipping', 'ship', 1], key: 'order:1', count: 'count(*) FROM label_outbox' },
  {
    call: ['FirstLogin', 'use', request, {}, () => undefined],
    key: `customer:${request.user.email}`,
    count: 'count(*) FROM customer',
  },
];

const SOLD = '9 - quantity FROM stock WHERE id = 1';

const EACH_TIME: readonly Example[] = [
  { call: ['Sales', 'sell', 1], key: 'stock:1', count: SOLD },
  { call: ['Carts', 'checkOut', [1, 2]], key: 'stock:1', count: SOLD },
  { call: ['Accounts', 'transfer', 1, 2, 1], key: 'account:1', count: 'balance FROM account WHERE id = 2' },
];

/** These need `typeormLock()`. */
const WITH_ROWS: readonly Example[] = [
  { call: ['Moves', 'moveOne', 1, 2], key: 'stock:1', count: SOLD },
  { call: ['Wallets', 'deposit', 1, 1], key: 'wallets:1', count: 'sum(cents) FROM wallet' },
  { call: ['Checkouts', 'checkOut', 1, [1, 2]], key: 'checkout:1', count: SOLD },
];

const WRITE = /^(INSERT INTO|UPDATE) (?!\S*distributed_lock)/;

/** The advice of the reference of errors. */
const mayRepeat = (error: unknown) =>
  error instanceof LockBusyError || (error instanceof LockLostError && error.isRolledBack);

describe.each(['redisLock', 'typeormLock'])('with %s,', (strategy) => {
  const hasRows = strategy === 'typeormLock';
  let redis: SharedServer;
  let postgres: SharedServer;
  let badDay: BadDay;
  let app: INestApplication;
  let locks: LockService;

  const of = (name: string) => app.get(classOf(name));
  const query = (sql: string) => app.get(DataSource).query<Record<string, unknown>[]>(sql);
  const valueOf = async (select: string) => Object.values((await query(`SELECT ${select}`))[0])[0];
  const countOf = async (select: string) => Number(await valueOf(select));
  const provoke = (fault: Fault, key: string, call: () => Promise<unknown>, write = WRITE) =>
    badDay.provoke(fault, { locks, key, write }, call);
  /** The application's calls don't wait, so this waits for a release that is still on its way. */
  const untilFree = (key: string) =>
    eventually('the lock is free', async () => !(await locks.inspect(key)).held);

  beforeAll(async () => {
    [redis, postgres] = [await startRedis(), await sharedPostgres()];
    badDay = await BadDay.open(postgres.url);
    const { imports = [], providers = [] } = addedToReadme(ADDED, load, badDay.url, {
      strategy: hasRows
        ? typeormLock({ resources: { stock: classOf('Stock') } })
        : redisLock({ url: redis.url }),
      transactions: typeormTransactions(),
      defaults: { waitTime: 0 },
    });
    const entities = TypeOrmModule.forFeature([classOf('Wallet')]);
    const others = ['FirstLogin', 'Moves', 'Wallets', 'Checkouts'];
    const module = await Test.createTestingModule({
      imports: [...imports, entities, classOf('AccountsModule')],
      providers: [...providers, ...others.map(classOf)],
    }).compile();
    app = await module.createNestApplication().init();
    locks = app.get(LockService);
    for (const sql of tablesOf(PAGES)) await query(sql);
  });
  beforeEach(() => query(ROWS));
  afterAll(async () => {
    await app.close();
    await badDay.close();
    await Promise.all([redis.stop(), postgres.stop()]);
  });

  const examples = [...ONCE, ...EACH_TIME, ...(hasRows ? WITH_ROWS : [])];

  describe.each(examples.map((each) => [each.call.slice(0, 2).join('.'), each] as const))(
    '%s',
    (_name, example) => {
      const {
        call: [name, method, ...args],
        key,
        count,
      } = example;
      const isOnce = ONCE.includes(example);
      const call = () => of(name)[method](...args);

      beforeEach(() => untilFree(key));

      it(`takes effect ${isOnce ? 'once' : 'twice'} if it is called twice`, async () => {
        await call();
        await untilFree(key);
        await call();
        expect(await countOf(count)).toBe(isOnce ? 1 : 2);
      });

      it.each(FAULTS)('takes effect once if it is repeated as advised, after %s', async (fault) => {
        const error = await provoke(fault, key, call);
        expect(error).toBeInstanceOf(fault === 'a busy lock' ? LockBusyError : LockLostError);
        await untilFree(key);
        if (isOnce || mayRepeat(error)) await call();
        expect(await countOf(count)).toBe(1);
      });
    },
  );

  describe('a shipped order', () => {
    const ship = () => of('Shipping').ship(1);
    let mails: unknown[];
    let cleared: unknown[];

    beforeEach(async () => {
      const [sent, deleted] = ([mails, cleared] = [[] as unknown[], [] as unknown[]]);
      const look = (seen: unknown[]) => async () =>
        seen.push(await outsideLocks(() => valueOf('status FROM shop_order')));
      Object.assign(of('Shipping'), { mailer: { send: look(sent) }, cache: { delete: look(deleted) } });
      await untilFree('order:1');
    });

    it('has left the cache when the call returns, and gets one mail for two calls', async () => {
      const send = jest.spyOn(of('Shipping').mailer as unknown as Methods, 'send');
      await ship();
      expect(cleared).toEqual(['shipped']);
      await untilFree('order:1');
      await ship();
      await untilFree('order:1');
      await eventually('the mail is sent', () => mails.length > 0);
      expect([mails, send.mock.calls.length]).toEqual([['shipped'], 1]);
    });

    it.each(FAULTS)('has its label and leaves the cache at the next request, after %s', async (fault) => {
      const isStored = fault === 'a lost answer to the COMMIT';
      await provoke(fault, 'order:1', ship);
      await untilFree('order:1');
      expect([await countOf('count(*) FROM label_outbox'), cleared, mails]).toEqual([
        Number(isStored),
        [],
        [],
      ]);
      await ship();
      await eventually('a mail is sent, unless it is lost', () => isStored || mails.length > 0);
      expect([await countOf('count(*) FROM label_outbox'), cleared, mails]).toEqual([
        1,
        ['shipped'],
        isStored ? [] : ['shipped'],
      ]);
    });
  });

  describe('a payment', () => {
    const state = async () => [
      await valueOf('status FROM shop_order'),
      await countOf('balance FROM account WHERE id = 1'),
    ];
    const debit = () => query('UPDATE account SET balance = balance - 1 WHERE id = 1');
    const pay = () => of('Billing').pay(1, debit);

    beforeEach(() => untilFree('order:1'));

    it.each(FAULTS)('is not marked as failed after %s, and is debited once', async (fault) => {
      await provoke(fault, 'order:1', pay);
      expect(await state()).toEqual(fault === 'a lost answer to the COMMIT' ? ['paid', 8] : ['open', 9]);
      await untilFree('order:1');
      await pay();
      expect(await state()).toEqual(['paid', 8]);
    });

    it.each([
      ['failed', new ConflictException('The wallet is empty.')],
      ['open', new Error('The query timed out.')],
    ])('leaves its order %s and undoes the debit after "%s", twice', async (status, error) => {
      const fail = () => debit().then(() => Promise.reject(error));
      for (let round = 0; round < 2; round += 1) {
        await expect(of('Billing').pay(1, fail)).rejects.toBe(error);
        expect(await state()).toEqual([status, 9]);
        await untilFree('order:1');
      }
    });
  });

  it('a caught duplicate is counted, as the edge cases show', async () => {
    const [shown] = blocksOf('docs/edge-cases/transactions.md', 'typescript');
    // oxlint-disable-next-line typescript/no-implied-eval -- the code is a page of ours
    const use = new Function('code', 'id', `return (async () => { ${shown} })()`) as Methods[string];
    await query(`CREATE TABLE used_code (code text PRIMARY KEY);
      ALTER TABLE wallet ADD id int, ADD failures int; INSERT INTO wallet VALUES (1, 0, 1, 0)`);
    const options = { transaction: true, waitTime: '1m' } as const;
    const call = () => locks.run('code', () => use.call({ db: app.get(DataSource) }, 'A', 1), options);
    await Promise.all([call(), call()]);
    expect([await countOf('count(*) FROM used_code'), await countOf('failures FROM wallet')]).toEqual([1, 1]);
  });

  if (hasRows) return;

  it('a job without a transaction commits and releases each row by itself', async () => {
    const job = async () => {
      await of('Sales').sell(1);
      await untilFree('stock:1');
      throw new Error('A later row fails.');
    };
    await expect(locks.run('job', job, { transaction: false })).rejects.toThrow('A later row');
    expect(await countOf(SOLD)).toBe(1);
  });

  it('the earlier steps of a run stay stored, although its error has isRolledBack', async () => {
    const step = (team: number) =>
      locks.run('run', () => query(`INSERT INTO member VALUES (${team})`), { transaction: true });
    const run = () => locks.run('run', () => step(1).then(() => step(2)), { transaction: false });
    expect(await provoke('a lost lock', 'run', run, /VALUES \(2\)/)).toMatchObject({ isRolledBack: true });
    expect(await query('SELECT team FROM member')).toEqual([{ team: 1 }]);
  });
});
