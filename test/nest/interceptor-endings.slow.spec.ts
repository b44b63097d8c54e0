/** What a locked route stores, answers and logs. A transfer is stored whole or not at all, except at the `LIMITS`. */
import { get, type Server } from 'node:http';
import type { INestApplication } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ExpressAdapter } from '@nestjs/platform-express';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { concat, firstValueFrom, NEVER, of, type Observable } from 'rxjs';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/checks';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { ENTRY_TABLE, Transfer, type Ending, type Shape } from './transfer-routes';

const LINES = {
  cut: /WARN.* was cut off before its end.* lock one async method of a service/,
  rollback: /WARN.* Its writes are rolled back/,
  commit: /ERROR.* The commit of .* failed/,
};

/** The status is 0 if the client has got none. */
type Row = readonly [
  shapes: readonly Shape[],
  ending: Ending,
  status: number,
  stored: '' | 'debit' | 'credit' | 'debit credit',
  line?: keyof typeof LINES,
];

const SINGLE: readonly Shape[] = ['a promise', 'one value', 'a download'];
/** These answer when their work is done. */
const COLLECTED: readonly Shape[] = [...SINGLE, 'several values'];
const STREAMS: readonly Shape[] = ['a file', 'a Node stream', 'a web stream'];
const GENERATORS: readonly Shape[] = ['a generator', 'a returned generator'];
const BODIES: readonly Shape[] = [...GENERATORS, ...STREAMS];

const RIGHT: readonly Row[] = [
  [[...COLLECTED, ...BODIES, '@Res()', 'events', 'observe()'], 'success', 200, 'debit credit'],
  [[...COLLECTED, ...BODIES, '@Res()', 'observe()'], 'an early error', 500, ''],
  [[...COLLECTED, '@Res()', 'observe()'], 'a late error', 500, ''],
  [['events', 'a generator'], 'a late error', 200, ''],
  [['a promise', 'one value', 'several values', 'observe()'], 'a failed commit', 500, ''],
  [[...COLLECTED, '@Res()', 'observe()'], 'a lost lock', 409, ''],
  [['events', 'a generator'], 'a lost lock', 200, ''],
  [['a returned generator'], 'a lost lock', 200, '', 'commit'],
  [COLLECTED, 'a hang-up', 0, 'debit credit'],
  [COLLECTED, 'a time-out', 408, 'debit credit'],
  [BODIES, 'a time-out', 200, 'debit credit'],
  [SINGLE, 'a time-out and an error', 408, ''],
  [['several values'], 'a time-out and an error', 408, '', 'rollback'],
  [COLLECTED, 'catchError before of()', 200, ''],
  [COLLECTED, 'timeout() after of()', 408, ''],
  [['a generator'], 'take(1) and an error', 200, ''],
];

/** The manual states each of these. */
const LIMITS: Readonly<Record<string, readonly Row[]>> = {
  'a later interceptor decides how the handler has ended': [
    [COLLECTED, 'catchError after of()', 200, 'debit'],
  ],
  '@Res() and streams answer before the commit': [
    [['@Res()', 'a download', 'events', ...GENERATORS], 'a failed commit', 200, '', 'commit'],
  ],
  'the source of a file runs outside the transaction': [
    [['a file'], 'a failed commit', 200, 'credit', 'commit'],
  ],
  'a returned body that fails or is cut off undoes nothing': [
    [STREAMS, 'a late error', 200, 'debit'],
    [STREAMS, 'a hang-up', 200, 'debit'],
    [['a file'], 'take(1) and a stall', 200, 'debit'],
    [['a returned generator'], 'a late error', 200, 'debit', 'cut'],
  ],
  'events, generators and observe() commit when they are cut off': [
    [['events', ...GENERATORS], 'a hang-up', 200, 'debit', 'cut'],
    [['events'], 'a time-out', 200, 'debit', 'cut'],
    [['observe()'], 'a time-out', 408, 'debit', 'cut'],
  ],
  'so does another Observable, three seconds later': [
    [['several values'], 'a time-out and a stall', 408, 'debit', 'cut'],
  ],
  'observe() commits when its subscriber has the value that it wanted': [
    [['observe()'], 'take(1) and a stall', 200, 'debit'],
  ],
};

let bench: LockBench;
let redis: RedisServer;
let app: INestApplication;
let locks: LockService;

beforeAll(async () => {
  [bench, redis] = [await LockBench.open(anyPostgres), await startRedis()];
  await bench.dataSource.query(ENTRY_TABLE);
});
afterAll(() => Promise.all([bench.close(), redis.stop()]));

describe.each([
  ['redisLock', 'Express'],
  ['typeormLock', 'Express'],
  ['redisLock', 'Fastify'],
])('a route with %s on %s', (strategy, platform) => {
  const cells = Object.entries({ 'all or nothing': RIGHT, ...LIMITS }).flatMap(([name, rows]) =>
    rows.flatMap(([shapes, ending, status, stored, line]) =>
      shapes
        // Otherwise it has no transaction.
        .filter((shape) => shape !== 'observe()' || strategy === 'typeormLock')
        .map((shape) => ({
          name,
          shape,
          ending,
          status,
          stored,
          line,
          transfer: new Transfer(shape, ending),
        })),
    ),
  );
  const repeated = new Transfer('a generator', 'a hang-up');

  beforeAll(() => start([repeated, ...cells.map(({ transfer }) => transfer)], { strategy, platform }));
  afterAll(() => app.close());

  it.each(cells)('$name: $shape, with $ending', async ({ transfer, status, stored, line }) => {
    expect(await play(transfer, strategy)).toBe(status);
    expect(await storedBy(transfer.id)).toBe(stored);
    const [mails, lines] = [stored.includes('debit') ? 1 : 0, line === undefined ? [] : [line]];
    await eventually(
      'the mail and the log are written',
      () => transfer.mails >= mails && logged(transfer.id).length >= lines.length,
      10_000,
    );
    expect([transfer.mails, logged(transfer.id)]).toEqual([mails, lines]);
  });

  it('warns once of a handler that is cut off twice', async () => {
    for (let run = 0; run < 2; run += 1) await play(repeated, strategy);
    await eventually('both are committed', () => repeated.mails === 2);
    expect(logged(repeated.id)).toEqual(['cut']);
  });
});

describe('a file behind take(1)', () => {
  const transfer = new Transfer('a file', 'take(1) and a stall');

  beforeAll(() => start([transfer], {}));
  afterAll(() => app.close());

  it('commits without the 3 s, so that its source finds the rows', async () => {
    const real = setTimeout;
    // The 3 s don't pass, so that the result doesn't depend on the machine's speed.
    const clock = jest
      .spyOn(globalThis, 'setTimeout')
      .mockImplementation((run, ms, ...rest) => real(run, ms === 3_000 ? 600_000 : ms, ...rest));
    const answer = await fetch(`${await app.getUrl()}/${transfer.id}`).finally(() => clock.mockRestore());
    await eventually('it is committed', () => transfer.mails === 1, 10_000);
    expect(await storedBy(transfer.id)).toBe('debit');
    await answer.body?.cancel();
  });
});

describe('a route without a transaction', () => {
  const transfers = (['several values', 'events', 'observe()'] as const).map(
    (shape) => new Transfer(shape, 'a time-out'),
  );

  beforeAll(() => start(transfers, { transaction: false }));
  afterAll(() => app.close());

  it.each(transfers)('stops $shape at a time-out, without a warning', async (transfer) => {
    await play(transfer);
    expect([await storedBy(transfer.id), logged(transfer.id)]).toEqual(['debit', []]);
  });
});

describe('a generator behind take(1)', () => {
  const transfer = new Transfer('a generator', 'take(1) and an error');

  beforeAll(() => start([transfer], {}));
  afterAll(() => app.close());

  it('is rolled back if it fails after the 3 s', async () => {
    const answer = await fetch(`${await app.getUrl()}/${transfer.id}`);
    await new Promise((resolve) => setTimeout(resolve, 3_100));
    transfer.resumed.open();
    await answer.text().catch(() => undefined);
    await untilFree(transfer.id);
    expect(await storedBy(transfer.id)).toBe('');
  });
});

describe('observe() with typeormLock', () => {
  beforeAll(() => start([], { strategy: 'typeormLock' }));
  afterAll(() => app.close());

  async function cutOff(key: string, source: () => Observable<unknown>): Promise<void> {
    const first = gate<unknown>();
    const subscription = locks.observe(key, source).subscribe(first.open);
    await first.passed;
    subscription.unsubscribe();
    await untilFree(key);
  }

  it('warns once per stream that is cut off, whatever its key', async () => {
    for (const key of ['prices:1', 'prices:2']) await cutOff(key, () => concat(of('price'), NEVER));
    await cutOff('rates', () => concat(of('rate'), NEVER));
    await eventually('it has warned', () => logged('rates').length > 0);
    expect([logged('prices'), logged('rates')]).toEqual([['cut'], ['cut']]);
  });

  it('claims no commit inside the transaction of its caller', async () => {
    await locks.run('outer', () => cutOff('inner', () => concat(of('inner'), NEVER)));
    expect(logged('inner')).toEqual([]);
  });

  it('logs a commit that fails after firstValueFrom() has its value', async () => {
    const source = () =>
      concat(app.get(DataSource).query("INSERT INTO entry (once) VALUES ('a'), ('a')"), NEVER);
    await firstValueFrom(locks.observe('first', source));
    await eventually('it has logged', () => logged('"first"').length > 0);
    expect(logged('"first"')).toEqual(['commit']);
  });
});

async function start(
  transfers: readonly Transfer[],
  { strategy = 'redisLock', platform = 'Express', transaction = true },
): Promise<void> {
  const dataSource = await bench.openDataSource();
  const module = {
    module: class Application {},
    imports: [
      LockModule.forRoot({
        strategy: strategy === 'redisLock' ? redisLock({ url: redis.url }) : typeormLock(),
        transactions: typeormTransactions(),
      }),
    ],
    providers: [{ provide: DataSource, useValue: dataSource }],
    controllers: transfers.map((transfer) => transfer.controller(transaction && strategy === 'redisLock')),
  };
  const adapter =
    platform === 'Express' ? new ExpressAdapter() : new FastifyAdapter({ forceCloseConnections: true });
  app = await NestFactory.create(module, adapter, {
    logger: ['warn', 'error'],
    abortOnError: false,
    forceCloseConnections: true,
  });
  await app.listen(0, '127.0.0.1');
  locks = app.get(LockService);
  for (const transfer of transfers) transfer.app = { dataSource, locks };
}

/** Sends the request, ends it during the pause, and waits until its lock is free. @returns the status */
async function play(transfer: Transfer, strategy = 'redisLock'): Promise<number> {
  const { id, shape, ending } = transfer;
  const [answered, ended, closed] = [gate<number>(), gate(), gate()];
  (app.getHttpServer() as Server).once('connection', (socket) => socket.once('close', () => closed.open()));
  const request = get(`${await app.getUrl()}/${id}`, { agent: false }, (response) => {
    answered.open(response.statusCode ?? 0);
    response.on('error', () => undefined).resume();
  });
  request.on('error', () => answered.open(0)).on('close', ended.open);
  await Promise.race([transfer.paused.passed, ended.passed]);
  if (shape === 'events' || BODIES.includes(shape)) await answered.passed;

  transfer.timeUp?.();
  if (ending === 'a hang-up') {
    request.destroy();
    await closed.passed;
  }
  if (ending === 'a lost lock') {
    if (strategy === 'redisLock') await locks.forceRelease(id);
    else await bench.dataSource.query('SELECT pg_terminate_backend($1)', [transfer.session]);
    await eventually('the lock is lost', () => transfer.lease?.isLost === true);
  }
  if (!ending.endsWith('stall') && !(ending === 'a hang-up' && BODIES.includes(shape))) {
    transfer.resumed.open();
    await ended.passed;
  }
  await untilFree(id);
  const status = await answered.passed;
  request.destroy();
  return status;
}

function untilFree(key: string): Promise<void> {
  return locks.run(key, () => undefined, { waitTime: '1m' });
}

async function storedBy(id: string): Promise<string> {
  const sql = 'SELECT step FROM entry WHERE id = $1 ORDER BY step DESC';
  return (await bench.dataSource.query<{ step: string }[]>(sql, [id])).map(({ step }) => step).join(' ');
}

/** Which of the `LINES` name a handler or key. */
function logged(name: string): readonly string[] {
  const lines = printed()
    .split('\n')
    .filter((line) => line.includes(name));
  return lines.flatMap((line) =>
    Object.entries(LINES).flatMap(([kind, pattern]) => (pattern.test(line) ? kind : [])),
  );
}
