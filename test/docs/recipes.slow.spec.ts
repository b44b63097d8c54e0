import { execFileSync } from 'node:child_process';
import type { IncomingMessage } from 'node:http';
import { PassThrough, Readable } from 'node:stream';
import type { INestApplication, Type } from '@nestjs/common';
import { ScheduleModule } from '@nestjs/schedule';
import { Test, type TestingModule } from '@nestjs/testing';
import { currentLease, LockEvents, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LockTestingModule, TestLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { io } from 'socket.io-client';
import { DataSource } from 'typeorm';
import { parse } from 'yaml';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { metadataOf, tablesOf } from './additions';
import { problemsOf } from './compile-snippets';
import { blocksOf, loaderOf } from './page';
import { addedToReadme, README } from './readme-module';

const PAGES = [
  ...['repeated-requests', 'waiting', 'upload', 'events'],
  ...['oauth-refresh', 'keys', 'after-the-commit'],
].map((name) => `docs/guides/${name}.md`);
const ALERT = 'docs/guides/observability.md';
const load = loaderOf([...PAGES, ALERT, README]);

type Methods = Record<string, (...args: unknown[]) => Promise<unknown>>;
const [Payments, Nightly, Imports, Tokens, Checkout, Logins, Backups, PriceList] = [
  ...['payments', 'nightly.controller', 'imports.controller', 'tokens', 'checkout'],
  ...['logins', 'backups.controller', 'price-list'],
].map((file) => Object.values(load(`./${file}`))[0] as Type<Methods>);
const eachChunk = load('./each-chunk')['eachChunk'] as (
  stream: Readable,
  store: (chunk: Buffer) => Promise<unknown>,
) => Promise<void>;

describe.each(['redisLock', 'typeormLock'])('the recipes on two servers with %s', (strategy) => {
  let servers: readonly SharedServer[];
  let db: DataSource;
  const apps: INestApplication[] = [];
  const onBoth = <T>(length: number, call: (app: INestApplication, index: number) => Promise<T>) =>
    Promise.all(Array.from({ length }, (_, index) => call(apps[index % 2], index)));

  beforeAll(async () => {
    const [redis, postgres] = (servers = [await startRedis(), await sharedPostgres()]);
    while (apps.length < 2) {
      const locks =
        strategy === 'typeormLock'
          ? {
              strategy: typeormLock({ connectTimeout: '1m' }),
              strategies: { oauth: sqlLock({ url: postgres.url, resources: ['oauth'] }) },
            }
          : { strategy: redisLock({ url: redis.url }), transactions: typeormTransactions() };
      const module = await Test.createTestingModule(
        addedToReadme(PAGES, load, postgres.url, locks),
      ).compile();
      const app = module.createNestApplication();
      app.use((request: IncomingMessage, _response: unknown, next: () => void) => {
        Object.assign(request, { user: { id: request.headers['x-user'] } });
        next();
      });
      await app.listen(0, '127.0.0.1');
      apps.push(app);
    }
    db = apps[0].get(DataSource);
    for (const sql of tablesOf(PAGES)) await db.query(sql);
  });
  afterAll(async () => {
    await Promise.all(apps.map((app) => app.close()));
    await Promise.all(servers.map((server) => server.stop()));
  });

  it('book each payment once, when its deliveries come together', async () => {
    await db.query('INSERT INTO wallet VALUES (1, 0)');
    await onBoth(20, (app, index) => app.get(Payments).receive(`payment ${index % 5}`, 1, 100));
    expect(await db.query('SELECT balance FROM wallet WHERE id = 1')).toEqual([{ balance: 500 }]);
  });

  it('book a payment whose first delivery has failed', async () => {
    await expect(apps[0].get(Payments).receive('early', 2, 100)).rejects.toThrow();
    await db.query('INSERT INTO wallet VALUES (2, 0)');
    await apps[1].get(Payments).receive('early', 2, 100);
    expect(await db.query('SELECT balance FROM wallet WHERE id = 2')).toEqual([{ balance: 100 }]);
  });

  it('add an amount that comes as text, and refuse a missing one', async () => {
    await db.query('INSERT INTO wallet VALUES (3, 100)');
    for (const cents of [null, ''])
      await expect(apps[0].get(Payments).receive('text', 3, cents)).rejects.toThrow();
    await apps[0].get(Payments).receive('text', 3, '50');
    expect(await db.query('SELECT balance FROM wallet WHERE id = 3')).toEqual([{ balance: 150 }]);
  });

  it('keep a wallet below its limit, when payments come together', async () => {
    await db.query('INSERT INTO wallet VALUES (4, 499700)');
    const ends = await onBoth(8, (app, index) =>
      app
        .get(Payments)
        .receive(`late ${index}`, '0'.repeat(index) + '4', 100)
        .catch(String),
    );
    expect(ends.filter((end) => end === undefined)).toHaveLength(3);
    expect(await db.query('SELECT balance FROM wallet WHERE id = 4')).toEqual([{ balance: 500_000 }]);
  });

  it('refuse a second import of one tenant, while the first runs', async () => {
    const post = async (app: INestApplication, tenant: string) =>
      (await fetch(`${await app.getUrl()}/tenants/${tenant}/import`, { method: 'POST' })).status;
    const [begun, end] = [gate(), gate()];
    jest.spyOn(apps[0].get(Imports), 'load').mockImplementationOnce(() => (begun.open(), end.passed));
    const first = post(apps[0], '7');
    await begun.passed;
    const others = [...(await onBoth(2, (app) => post(app, '07'))), await post(apps[1], '8')];
    end.open();
    expect([await first, ...others]).toEqual([201, 409, 409, 201]);
  });

  it.each(['succeeds', 'fails'])('keep a backup’s lock after the answer, until its work %s', async (how) => {
    const post = async (app: INestApplication) =>
      (await fetch(`${await app.getUrl()}/backups`, { method: 'POST' })).status;
    const start = (app: INestApplication) =>
      eventually('a backup starts', async () => (await post(app)) === 202);
    const end = gate();
    jest.spyOn(apps[0].get(Backups), 'write').mockImplementationOnce(async () => {
      await end.passed;
      if (how === 'fails') throw new Error('The disk is full.');
    });
    await start(apps[0]);
    const others = await onBoth(2, post);
    end.open();
    expect(others).toEqual([409, 409]);
    await start(apps[1]);
  });

  it('order once per user, however often each clicks', async () => {
    await db.query("INSERT INTO cart_item VALUES (0, 'fig'), (1, 'fig'), (2, 'fig')");
    const answers = await onBoth(12, async (app, click) =>
      fetch(`${await app.getUrl()}/cart/order`, { method: 'POST', headers: { 'x-user': `${click % 3}` } }),
    );
    expect(answers.filter(({ status }) => status === 409)).toHaveLength(9);
    expect(await db.query('SELECT FROM cart_order')).toHaveLength(3);
  });

  describe('for a failed login', () => {
    const logIn = (app: INestApplication, code: string) =>
      app
        .get(Logins)
        .logIn(1, code)
        .then(
          () => 'Welcome.',
          (error: Error) => error.message,
        );
    const locked = <T>(work: () => Promise<T>) =>
      apps[0].get(LockService).run('login:1', work, { transaction: true });
    const failures = () => db.query<unknown[]>('SELECT failures FROM login ORDER BY id');

    beforeEach(() => db.query("DELETE FROM login; INSERT INTO login VALUES (1, '4711')"));

    it('allow three wrong codes, even if they come together', async () => {
      expect([await logIn(apps[0], '0'), await logIn(apps[1], '4711')]).toEqual(['Wrong code.', 'Welcome.']);
      const answers = await onBoth(10, (app) => logIn(app, '0'));
      expect(answers.filter((answer) => answer === 'Wrong code.')).toHaveLength(3);
      expect(await logIn(apps[0], '4711')).toBe('Too many attempts.');
    });

    it('lose the count if the throw ends an outer transaction', async () => {
      await expect(locked(() => apps[0].get(Logins).logIn(1, '0'))).rejects.toThrow('Wrong code.');
      expect(await failures()).toEqual([{ failures: 0 }]);
    });

    it('keep only the write in outsideLocks() after a throw', async () => {
      const call = locked(async () => {
        await db.query('UPDATE login SET failures = 1');
        await outsideLocks(() => db.query("INSERT INTO login VALUES (2, '', 2)"));
        throw new Error('refused');
      });
      await expect(call).rejects.toThrow('refused');
      expect(await failures()).toEqual([{ failures: 0 }, { failures: 2 }]);
    });
  });

  describe('for an upload', () => {
    const OLD = [{ sku: 'fig', cents: 1 }];
    const locked = <T>(work: () => Promise<T>) =>
      apps[0].get(LockService).run('prices', work, { transaction: true });
    const prices = () => locked(() => db.query<unknown[]>('SELECT * FROM price ORDER BY cents'));
    const PEAR = { sku: 'pear', cents: 3 };

    beforeEach(() => db.query("DELETE FROM price; INSERT INTO price VALUES ('fig', 1)"));

    it('store a list once, when both servers get it', async () => {
      await onBoth(2, (app) => app.get(PriceList).replace(Readable.from([...OLD, PEAR])));
      expect(await prices()).toEqual([...OLD, PEAR]);
    });

    it('keep the old rows after an empty upload, or one that breaks off', async () => {
      async function* broken() {
        yield PEAR;
        throw new Error('aborted');
      }
      await expect(apps[0].get(PriceList).replace(Readable.from([]))).rejects.toMatchObject({ status: 400 });
      await expect(apps[0].get(PriceList).replace(broken())).rejects.toThrow('aborted');
      expect(await prices()).toEqual(OLD);
    });

    it('roll back the writes of a bound callback', async () => {
      const [stream, begun] = [new PassThrough(), gate()];
      const call = locked(async () => {
        setImmediate(() => begun.open());
        await eachChunk(stream, (chunk) =>
          db.query('INSERT INTO price VALUES ($1, $2)', String(chunk).split(',')),
        );
        throw new Error(`${(await db.query<unknown[]>('SELECT FROM price')).length} rows`);
      });
      await begun.passed;
      stream.end('pear,3');
      await expect(call).rejects.toThrow('2 rows');
      expect(await prices()).toEqual(OLD);
    });
  });

  describe('in a gateway', () => {
    async function join(app: INestApplication, data: object) {
      const socket = io(await app.getUrl(), { forceNew: true, transports: ['websocket'] });
      const answer = new Promise<{ event: string; data: unknown }>((resolve) =>
        socket.onAny((event: string, body: unknown) => resolve({ event, data: body })),
      );
      socket.emit('join', data);
      return answer.finally(() => socket.close());
    }

    it('seat four of twelve players', async () => {
      const answers = await onBoth(12, (app, player) => join(app, { room: 'hall', player }));
      expect(answers.filter(({ event }) => event === 'full')).toHaveLength(8);
      expect(await db.query('SELECT FROM seat')).toHaveLength(4);
    });

    it('give one seat to a player who joins repeatedly', async () => {
      const answers = await onBoth(6, (app) => join(app, { room: 'attic', player: 'ann' }));
      expect(answers.map(({ event }) => event)).toEqual(Array(6).fill('joined'));
      expect(await db.query("SELECT FROM seat WHERE room = 'attic'")).toHaveLength(1);
    });

    it('tell the client why it got no lock', async () => {
      expect(await join(apps[0], { player: 'ann' })).toMatchObject({
        event: 'exception',
        data: { code: 'LOCK_KEY' },
      });
    });
  });

  describe('for an OAuth token', () => {
    const used: unknown[] = [];
    const exchange = async (refresh: string) => {
      const number = used.push(refresh);
      return { access: `a${number}`, refresh: `r${number}`, seconds: 600 };
    };
    beforeEach(async () => {
      used.length = 0;
      await db.query("DELETE FROM oauth; INSERT INTO oauth VALUES ('crm', 'a0', 'r0', now())");
    });

    it('refresh once for twenty callers', async () => {
      expect(new Set(await onBoth(20, (app) => app.get(Tokens).get('crm', exchange)))).toEqual(
        new Set(['a1']),
      );
      expect(used).toEqual(['r0']);
    });

    it('keep the new token after a lost lock', async () => {
      const slow = async (refresh: string) => {
        const lease = currentLease();
        await outsideLocks(() => apps[1].get(LockService).forceRelease('oauth:crm'));
        await eventually('the loss is known', () => lease?.isLost === true);
        return exchange(refresh);
      };
      await apps[0].get(Tokens).get('crm', slow);
      expect(await db.query('SELECT refresh FROM oauth')).toEqual([{ refresh: 'r1' }]);
    });

    // The page advises against typeormLock().
    if (strategy === 'redisLock')
      it('keep the new token when the database ends the connection', async () => {
        const END_WRITER = `SELECT pg_terminate_backend(pid) FROM pg_stat_activity
          WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE 'UPDATE oauth%'`;
        const blocker = db.createQueryRunner();
        await blocker.query('BEGIN; SELECT FROM oauth FOR UPDATE');
        const token = apps[1].get(Tokens).get('crm', exchange).catch(String);
        await eventually('the write fails', async () => (await db.query<unknown[]>(END_WRITER)).length > 0);
        await blocker.query('ROLLBACK').finally(() => blocker.release());
        expect(await token).toBe('a1');
        expect(await db.query('SELECT refresh FROM oauth')).toEqual([{ refresh: 'r1' }]);
      });

    it('keep the new token when the caller rolls back', async () => {
      const work = async () =>
        Promise.reject(new Error(String(await apps[0].get(Tokens).get('crm', exchange))));
      await expect(apps[0].get(LockService).run('order:1', work, { transaction: true })).rejects.toThrow(
        'a1',
      );
      expect(await db.query('SELECT refresh FROM oauth')).toEqual([{ refresh: 'r1' }]);
    });
  });

  it('lock a coupon only if there is one', async () => {
    const keys: string[] = [];
    apps[0].get(LockEvents).on('acquired', ({ key }) => keys.push(key));
    await apps[0].get(Checkout).pay(1);
    await apps[0].get(Checkout).pay(2, 'a:b');
    expect(keys).toEqual(['cart:1', 'cart:2', 'coupon:a%3Ab']);
  });
});

describe('the alert for a nightly job', () => {
  let locks: TestLocks;
  let app: TestingModule;
  const start = async () => {
    const imports = [
      LockTestingModule.forTest({ locks, defaults: { ttl: '10m' } }),
      ScheduleModule.forRoot(),
    ];
    app = await (await Test.createTestingModule({ ...metadataOf(ALERT, load), imports }).compile()).init();
  };
  const pass = (minutes: number) => jest.advanceTimersByTimeAsync(minutes * 60_000);
  const check = () => app.get(Nightly).check();

  beforeEach(async () => {
    jest.useFakeTimers({
      now: new Date('2027-01-05T01:59Z'),
      doNotFake: ['nextTick', 'setImmediate', 'queueMicrotask'],
    });
    locks = new TestLocks();
    await start();
  });
  afterEach(async () => {
    await Promise.all([app.close(), pass(1)]);
    jest.useRealTimers();
  });

  it('is silent after a success', async () => {
    await pass(5);
    await expect(check()).resolves.toBeUndefined();
  });

  it('reports a run that has failed', async () => {
    jest.spyOn(app.get(Nightly), 'settle').mockRejectedValue(new Error('no'));
    await pass(5);
    await expect(check()).rejects.toMatchObject({ status: 503, message: 'failed' });
  });

  it('ends after a run by hand, forgetJob and a restart', async () => {
    jest.spyOn(app.get(Nightly), 'settle').mockRejectedValueOnce(new Error('no'));
    await pass(5);
    await app.get(LockService).run('job:settle', () => app.get(Nightly).settle());
    await expect(check()).rejects.toMatchObject({ message: 'failed' });
    await app.get(LockService).forgetJob('job:settle');
    await expect(check()).rejects.toMatchObject({ message: 'no record' });
    await Promise.all([app.close(), pass(1)]);
    await start();
    await pass(5);
    await expect(check()).resolves.toBeUndefined();
    expect(await app.get(LockService).jobs()).toMatchObject([{ lastRun: undefined }]);
  });

  it('has a run by hand that throws at a busy lock, where the job skips', async () => {
    const settle = jest.spyOn(app.get(Nightly), 'settle');
    locks.makeBusy('job:settle');
    await app.get(Nightly).everyNight();
    await expect(
      app.get(LockService).run('job:settle', () => app.get(Nightly).settle()),
    ).rejects.toMatchObject({ code: 'LOCK_BUSY' });
    expect(settle).not.toHaveBeenCalled();
  });

  it('reports a night without a server', async () => {
    await Promise.all([app.close(), pass(5)]);
    await start();
    await expect(check()).rejects.toMatchObject({ status: 503, message: 'overdue' });
  });

  it('reports a run that hangs, after two hours', async () => {
    jest.spyOn(app.get(Nightly), 'settle').mockReturnValue(gate().passed);
    await pass(120);
    await expect(check()).resolves.toBeUndefined();
    await pass(2);
    await expect(check()).rejects.toMatchObject({ status: 503, message: 'interrupted' });
  });
});

describe('the settings of a pod', () => {
  const [shown = ''] = blocksOf('docs/production.md', 'yaml');

  it('fit the schema of Kubernetes', () => {
    // Only `import` finds that package, so it gets a process of its own.
    const code =
      "new (await import('kubernetes-models/v1/PodSpec')).PodSpec(JSON.parse(process.argv[1])).validate()";
    const validate = (yaml: string) => () =>
      execFileSync(process.execPath, ['--eval', code, JSON.stringify(parse(yaml))], {
        cwd: __dirname,
        stdio: 'pipe',
      });
    expect(validate(shown)).not.toThrow();
    expect(validate(shown.replace("'5'", '5'))).toThrow('preStop');
  });

  // The schema allows unknown fields, but its types don't.
  it('have no unknown field', () => {
    const snippets = Object.entries({ shown, misspelled: shown.replace('preStop', 'prestop') }).map(
      ([name, yaml]) => ({
        name,
        file: undefined,
        code: `export const it: import('kubernetes-models/v1/PodSpec').IPodSpec = ${JSON.stringify(parse(yaml))};`,
      }),
    );
    expect(problemsOf(snippets)).toEqual([expect.stringMatching(/^misspelled: .*prestop/)]);
  }, 240_000);
});
