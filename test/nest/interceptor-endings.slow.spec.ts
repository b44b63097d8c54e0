/** What a locked route stores, answers and logs. A transfer is stored whole or not at all, except at the `LIMITS`. */
import { get, type Server } from 'node:http';
import type { INestApplication } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ExpressAdapter } from '@nestjs/platform-express';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { concat, firstValueFrom, NEVER } from 'rxjs';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { ENTRY_TABLE, Transfer, type Ending, type Shape } from './transfer-routes';

const LINES = {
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
const BODIES: readonly Shape[] = ['a generator', 'a returned generator', ...STREAMS];

const RIGHT: readonly Row[] = [
  [[...COLLECTED, ...STREAMS, '@Res()'], 'success', 200, 'debit credit'],
  [[...COLLECTED, ...STREAMS, '@Res()'], 'an early error', 500, ''],
  [[...COLLECTED, '@Res()'], 'a late error', 500, ''],
  [['a promise', 'one value', 'several values'], 'a failed commit', 500, ''],
  [[...COLLECTED, '@Res()'], 'a lost lock', 409, ''],
  [COLLECTED, 'a hang-up', 0, 'debit credit'],
  [COLLECTED, 'a timeout', 408, 'debit credit'],
  [STREAMS, 'a timeout', 200, 'debit credit'],
  [SINGLE, 'a timeout and an error', 408, ''],
  [['several values'], 'a timeout and an error', 408, '', 'rollback'],
  [['several values'], 'a timeout and a stall', 408, '', 'rollback'],
  [COLLECTED, 'catchError before of()', 200, ''],
  [COLLECTED, 'timeout() inside of()', 408, ''],
];

/** The manual states each of these. */
const LIMITS: Readonly<Record<string, readonly Row[]>> = {
  '@Res() and downloads answer before the commit': [
    [['@Res()', 'a download'], 'a failed commit', 200, '', 'commit'],
  ],
  'the source of a file runs outside the transaction': [
    [['a file'], 'a failed commit', 200, 'credit', 'commit'],
  ],
  'a returned body that fails or is cut off undoes nothing': [
    [STREAMS, 'a late error', 200, 'debit'],
    [STREAMS, 'a hang-up', 200, 'debit'],
    [['a file'], 'take(1) and a stall', 200, 'debit'],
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
      shapes.map((shape) => ({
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
  const returned = new Transfer('a returned generator', 'success');

  beforeAll(() => start([returned, ...cells.map(({ transfer }) => transfer)], { strategy, platform }));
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

  it('refuses a returned generator, and stores nothing', async () => {
    expect((await fetch(`${await app.getUrl()}/${returned.id}`)).status).toBe(500);
    expect([await storedBy(returned.id), returned.mails]).toEqual(['', 0]);
  });
});

describe.each(['redisLock', 'typeormLock'])('a stream in a transaction of %s', (strategy) => {
  afterEach(() => app.close().catch(() => undefined));

  it.each(['events', 'a generator'] as const)('stops the start if its route has %s', async (shape) => {
    await expect(start([new Transfer(shape, 'success')], { strategy })).rejects.toThrow(
      "would stream inside a lock's transaction",
    );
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
      .mockImplementation((run, ms, ...rest: unknown[]) => real(run, ms === 3_000 ? 600_000 : ms, ...rest));
    const answer = await fetch(`${await app.getUrl()}/${transfer.id}`).finally(() => clock.mockRestore());
    await eventually('it is committed', () => transfer.mails === 1, 10_000);
    expect(await storedBy(transfer.id)).toBe('debit');
    await answer.body?.cancel();
  });
});

describe('a route without a transaction', () => {
  const transfers = (['several values', 'events', 'observe()'] as const).map(
    (shape) => new Transfer(shape, 'a timeout'),
  );

  const streams = (['events', 'a generator', 'a returned generator'] as const).map(
    (shape) => new Transfer(shape, 'success'),
  );

  beforeAll(() => start([...transfers, ...streams], { transaction: false }));
  afterAll(() => app.close());

  it.each(transfers)('stops $shape at a timeout, without a warning', async (transfer) => {
    await play(transfer);
    expect([await storedBy(transfer.id), logged(transfer.id)]).toEqual(['debit', []]);
  });

  it.each(streams)('holds its lock until the end of $shape', async (transfer) => {
    const answer = await fetch(`${await app.getUrl()}/${transfer.id}`);
    await transfer.paused.passed;
    expect(await locks.tryAcquire(transfer.id)).toBeNull();
    transfer.resumed.open();
    await answer.text();
    expect(await storedBy(transfer.id)).toBe('debit credit');
  });
});

describe('observe() with typeormLock', () => {
  beforeAll(() => start([], { strategy: 'typeormLock' }));
  afterAll(() => app.close());

  const write = (id: string) => () =>
    concat(app.get(DataSource).query("INSERT INTO entry VALUES ($1, 'debit')", [id]), NEVER);

  it('is refused before its source runs', async () => {
    await expect(firstValueFrom(locks.observe('first', write('first')))).rejects.toThrow(
      "would stream inside a lock's transaction",
    );
    await untilFree('first');
    expect(await storedBy('first')).toBe('');
  });

  it('joins the transaction of its caller', async () => {
    await locks.run('outer', () => firstValueFrom(locks.observe('inner', write('inner'))));
    expect(await storedBy('inner')).toBe('debit');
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
    controllers: transfers.map((transfer) =>
      transfer.controller(strategy === 'redisLock' ? transaction : undefined),
    ),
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
