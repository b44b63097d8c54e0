import { once } from 'node:events';
import { connect, createServer, type AddressInfo } from 'node:net';
import { Test, type TestingModule } from '@nestjs/testing';
import { Redis } from 'ioredis';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { beforeTimer } from '../support/before-timer';
import { LockModule } from '../../libs/lock/src/nest/module/lock.module';
import { LockService } from '../../libs/lock/src/core/service/lock.service';
import { redisLock } from '../../libs/lock/src/entries/redis';
import { RedisLockStrategy } from '../../libs/lock/src/stores/redis/redis-lock.strategy';
import type { LockList } from '../../libs/lock/src/contracts/lock-list';
import type { LockState, LockRequest, LockStrategy } from '../../libs/lock/src/contracts/lock-strategy';
import { ExitCode } from '../../libs/lock/src/cli/argument-parser';
import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';
import type { CommandIo } from '../../libs/lock/src/cli/command-io';

const REQUEST: LockRequest = { key: 'stock:42', waitTime: 60_000, ttl: 30_000, holdAtLeast: 0 };
const PASSWORD = 'open-sesame';

interface Outcome {
  readonly code: ExitCode;
  readonly printed: string;
  readonly said: string;
}

describe('the command', () => {
  let server: RedisServer;
  let redis: Redis;
  let url: string;
  let holder: LockStrategy;
  let others: LockStrategy;

  beforeAll(async () => {
    server = await startRedis({ args: ['--requirepass', PASSWORD] });
    url = `redis://:${PASSWORD}@${server.host}:${server.port}`;
    redis = new Redis(url);
  });

  afterAll(async () => {
    redis.disconnect();
    await server.stop();
  });

  beforeEach(() => {
    [holder, others] = [strategy(), strategy()] as [LockStrategy, LockStrategy];
  });

  afterEach(async () => {
    await Promise.all([holder.close?.(), others.close?.()]);
    await redis.flushall();
  });

  function strategy(): LockStrategy {
    return redisLock({ url })({ strategy: 'redis', get: () => undefined as never });
  }

  function run(args: readonly string[], more: Partial<CommandIo> = {}): Promise<Outcome> {
    return outcomeOf([...args, '--redis', url], more);
  }

  /** Waits until it is queued. */
  async function queued(length: number, waiting: Promise<unknown>): Promise<void> {
    waiting.catch(() => undefined);
    await eventually(`${length} queued`, async () => (await redis.zcard('lock:{stock:42}:queue')) === length);
  }

  it.each([
    [['inspect', 'stock:42'], ['--watch'], '--watch is ignored'],
    [['release', 'stock:42'], ['-a'], '--all is ignored'],
    [['jobs'], ['--yes'], '--yes is ignored'],
    [['inspect', 'stock:42', '--timeout', '1m'], ['--timeout', '2m'], 'An earlier --timeout is ignored'],
  ])('runs %j with %j as without, and says so', async (args, flags, line) => {
    const plain = await run(args);
    expect(plain.said).not.toContain('ignored');
    expect(await run([...args, ...flags])).toEqual({
      ...plain,
      said: expect.stringContaining(line) as string,
    });
  });

  describe('list', () => {
    let application: TestingModule;

    beforeEach(async () => {
      application = await Test.createTestingModule({
        imports: [LockModule.forRoot({ strategy: redisLock({ url }), shutdownTimeout: 0 })],
      }).compile();
      await application.init();
    });
    afterEach(() => application.close());

    it('finds a key as a user types it, and so does inspect', async () => {
      const locks = application.get(LockService);
      await locks.acquire('account:urn:acct:77');
      await locks.acquire('exact:urn%3Aacct%3A77', { normalize: false });
      for (const text of ['urn:acct:77', ' urn:acct:77 ', 'URN%3Aacct%3A077']) {
        const { locks: found } = JSON.parse((await run(['list', text, '--json'])).printed) as LockList;
        expect(found.map(({ key }) => key).sort()).toEqual(['account:urn:acct:77', 'exact:urn%3Aacct%3A77']);
      }
      for (const key of [' Account:URN:acct:077 ', ' exact:urn:acct:77 '])
        expect((await run(['inspect', key])).printed).toMatch(/^\S+77 is held/);
      // Without a question, it takes no lock that a call would tell from the typed one.
      expect((await run(['release', 'exact:urn:acct:77', '--yes'])).code).toBe(ExitCode.FREE);
    });

    it('asks running processes which locks they hold and wait for', async () => {
      const locks = application.get(LockService);
      const held = await locks.acquire('stock:42');
      await locks.acquire('stock:43');
      const waiting = locks.run('stock:42', () => undefined);
      await queued(1, waiting);
      const { code, printed } = await run(['list']);
      expect(printed).toMatch(/^Nothing is stuck\.\n.*\n {2}stock:42 +LockService\.acquire on web-1 .* 1 /);
      expect(printed).toMatch(
        /and 1 more without waiters: --all\n.*only redisLock.*can't see.*typeormLock.*\n$/,
      );
      expect(code).toBe(ExitCode.DONE);

      expect((await run(['list', 'stock:43'])).printed).toMatch(/^ {2}stock:43 +LockService\.acquire/m);
      expect((await run(['list', 'cart'])).printed).toMatch(/^No lock in use matches.*typeormLock.*\n$/);

      const { printed: json } = await run(['list', 'stock:43', '--json']);
      expect(JSON.parse(json)).toMatchObject({ locks: [{ key: 'stock:43', waiting: 0 }], processes: 1 });
      await held.release();
      await waiting;
    });

    it.each(['list', 'inspect'])('escapes control characters in the JSON of %s', async (action) => {
      const key = 'file:a\u202eb';
      await application.get(LockService).acquire(key);
      expect((await run([action, key, '--json'])).printed).toContain('"file:a\\u202eb"');
    });

    it('draws it again and again with --watch', async () => {
      const watching = new AbortController();
      let printed = '';
      const print = (text: string): void => {
        printed += text;
        if (printed.split('No lock is held.').length > 2) watching.abort();
      };
      const { code } = await run(['list', '--watch'], { print, signal: watching.signal });
      expect(code).toBe(ExitCode.DONE);
    });
  });

  describe('inspect', () => {
    it('shows the holder, since when, its token and lease, and the waiters in their order', async () => {
      const held = await holder.acquire(REQUEST);
      await queued(1, others.acquire(REQUEST));
      await queued(2, holder.acquire(REQUEST));
      const { code, printed, said } = await run(['inspect', 'stock:42']);
      expect(said).toBe('');
      expect(printed.split('\n')).toEqual([
        'stock:42 is held',
        expect.stringMatching(new RegExp(`^ {2}holder {3}process ${process.pid} on `)),
        expect.stringMatching(/^ {2}since {4}\d{4}-\d\d-\d\dT.*Z \([\d.]+ m?s ago\)$/),
        `  token    ${held.token}`,
        expect.stringMatching(/^ {2}lease {4}ends in \d+ s unless it is renewed$/),
        '  queue    2',
        expect.stringMatching(/^ {4}1\. a call of process /),
        expect.stringMatching(/^ {4}2\. a call of process /),
        '',
      ]);
      expect(code).toBe(ExitCode.DONE);
    });

    it('has a line for each of several holders, and shows the limits of all calls', async () => {
      const held = [
        await holder.acquire({ ...REQUEST, limit: 2 }),
        await others.acquire({ ...REQUEST, limit: Infinity }),
      ];
      await queued(1, others.acquire({ ...REQUEST, limit: 2 }));
      await queued(2, others.acquire({ ...REQUEST, limit: Infinity }));
      const { printed } = await run(['inspect', 'stock:42']);
      const holderLine = (place: number, limit: string): unknown =>
        expect.stringMatching(
          `^    ${place + 1}\\. process \\d+ on .+, for .+ m?s, token ${held[place]?.token}, lease ends in \\d+ s, limit: ${limit}$`,
        );
      expect(printed.split('\n')).toEqual([
        'stock:42 is held',
        '  holders  2',
        holderLine(0, '2 calls'),
        holderLine(1, 'any number of shared calls'),
        '  queue    2',
        expect.stringMatching(/^ {4}1\. a call with limit 2 of process /),
        expect.stringMatching(/^ {4}2\. a shared call of process /),
        '',
      ]);
      const { printed: json } = await run(['inspect', 'stock:42', '--json']);
      expect((JSON.parse(json) as LockState).holders).toMatchObject([{ limit: 2 }, { shared: true }]);
    });

    it('finds a lock by another spelling of its key', async () => {
      await holder.acquire({ ...REQUEST, key: 'event:%7Bc%7D:7' });
      const { code, printed } = await run(['inspect', 'event:{C}:007']);
      expect(printed).toContain('event:%7Bc%7D:7 is held');
      expect(code).toBe(ExitCode.DONE);
    });

    it('releases no key that a call of this key would not take', async () => {
      const held = await holder.acquire({ ...REQUEST, key: 'event:a%3Ab' });
      const { code } = await run(['release', 'event:a:b', '--yes']);
      expect(code).toBe(ExitCode.FREE);
      expect(held.signal.aborted).toBe(false);
    });

    it('prints a line of JSON, and nothing else, when it is told to', async () => {
      const held = await holder.acquire(REQUEST);
      const { code, printed } = await run(['inspect', 'stock:42', '--json']);
      expect(printed.trimEnd().split('\n')).toHaveLength(1);
      const { holders, waiters } = JSON.parse(printed) as LockState;
      const { token, remaining = 0, heldFor = -1 } = holders[0] ?? {};
      expect({ token, waiters }).toEqual({ token: held.token, waiters: [] });
      expect(remaining).toBeGreaterThan(0);
      expect(heldFor).toBeGreaterThanOrEqual(0);
      expect(code).toBe(ExitCode.DONE);
    });

    it('says that a lock is free by its exit code, and what else may be wrong', async () => {
      const { code, printed } = await run(['inspect', 'stock:42', '--prefix', 'other:']);
      expect(printed).toMatch(/^stock:42 is free.*only redisLock.*can't see.*typeormLock/);
      expect(printed).toContain(`--prefix (other:), and the address and database\nof Redis`);
      expect(printed).not.toContain(PASSWORD);
      expect(code).toBe(ExitCode.FREE);
    });

    it('finds the lock of another database and prefix', async () => {
      const elsewhere = redisLock({ url: `${url}/3`, prefix: 'app:' })({
        strategy: 'redis',
        get: () => undefined as never,
      });
      await elsewhere.acquire(REQUEST);
      const args = ['inspect', 'stock:42', '--prefix', 'app:', '--redis', `${url}/3`];
      expect((await outcomeOf(args)).code).toBe(ExitCode.DONE);
      expect((await run(['inspect', 'stock:42'])).code).toBe(ExitCode.FREE);
      await elsewhere.close?.();
    });

    it('leaves nothing behind', async () => {
      await run(['inspect', 'stock:42']);
      expect(await redis.keys('*')).toEqual([]);
      await eventually('its connections are closed', async () => {
        const clients = String(await redis.client('LIST'));
        return clients.trimEnd().split('\n').length === 1;
      });
    });
  });

  describe('release', () => {
    it('asks, shows what it asks about, and hands the lock to the next', async () => {
      const held = await holder.acquire(REQUEST);
      const next = others.acquire(REQUEST);
      await queued(1, next);
      const { code, printed, said } = await run(['release', 'stock:42'], { ask: async () => true });
      expect(said).toMatch(/^stock:42 is held\n {2}holder {3}process /);
      expect(printed).toMatch(/^Released stock:42, which was held by process .*\nstock:42 is held\n/);
      expect(code).toBe(ExitCode.DONE);
      await (await next).release();
      await eventually('the holder hears of it', () => held.isLost === true);
    });

    it('asks about the lock that it found, not the spelling that was typed', async () => {
      const held = await holder.acquire({ ...REQUEST, key: 'event:c:1' });
      const asked: string[] = [];
      await run(['release', 'event:C:01'], { ask: async (question) => asked.push(question) > 0 });
      expect(asked).toEqual([expect.stringMatching(/^Take event:c:1 away from 1 holder/)]);
      await eventually('the holder hears of it', () => held.isLost === true);
    });

    it('leaves the lock alone when the answer is no', async () => {
      const held = await holder.acquire(REQUEST);
      const { code } = await run(['release', 'stock:42'], { ask: async () => false });
      await expectHeldBy(held.token);
      expect(code).toBe(ExitCode.NOT_RELEASED);
    });

    it('leaves the lock alone without a terminal, and says what to add', async () => {
      const held = await holder.acquire(REQUEST);
      const { code, said } = await run(['release', 'stock:42']);
      expect(said).toContain('Use --yes to skip the question.');
      await expectHeldBy(held.token);
      expect(code).toBe(ExitCode.NOT_RELEASED);
    });

    it('answers in JSON without a terminal, too', async () => {
      await holder.acquire(REQUEST);
      const { code, printed } = await run(['release', 'stock:42', '--json']);
      expect(JSON.parse(printed)).toMatchObject({ key: 'stock:42', held: true, released: false });
      expect(code).toBe(ExitCode.NOT_RELEASED);
    });

    it('does not ask with --yes, and answers in JSON', async () => {
      await holder.acquire(REQUEST);
      const { code, printed, said } = await run(['release', 'stock:42', '--yes', '--json']);
      expect(JSON.parse(printed)).toMatchObject({ key: 'stock:42', released: true });
      expect([code, said]).toEqual([ExitCode.DONE, '']);
      expect((await run(['inspect', 'stock:42'])).code).toBe(ExitCode.FREE);
    });

    it('leaves a holder alone that got the lock while the question was open', async () => {
      const held = await holder.acquire(REQUEST);
      const next = others.acquire(REQUEST);
      await queued(1, next);
      const { code, said } = await run(['release', 'stock:42'], {
        ask: async () => {
          await held.release();
          await next;
          return true;
        },
      });
      expect(said).toContain('it has another holder by now.');
      await expectHeldBy((await next).token);
      expect(code).toBe(ExitCode.NOT_RELEASED);
    });

    it('tells of a holder that got the lock just before the release', async () => {
      const held = await holder.acquire(REQUEST);
      const next = others.acquire(REQUEST);
      await queued(1, next);
      beforeForceRelease(() => Promise.all([held.release(), next]));
      const { code, printed, said } = await run(['release', 'stock:42', '--yes', '--json']);
      const { token } = await next;
      expect([code, said]).toEqual([ExitCode.NOT_RELEASED, 'Not released: it has another holder by now.\n']);
      expect(JSON.parse(printed)).toMatchObject({ released: false, held: true, holders: [{ token }] });
      await expectHeldBy(token);
    });

    it('tells of a lock that became free just before the release', async () => {
      const held = await holder.acquire(REQUEST);
      beforeForceRelease(() => held.release());
      const { code, said } = await run(['release', 'stock:42', '--yes']);
      expect([code, said]).toEqual([ExitCode.FREE, 'It was released meanwhile.\n']);
    });

    it('says so when the lock is free, or became free while the question was open', async () => {
      expect((await run(['release', 'stock:42', '--yes'])).code).toBe(ExitCode.FREE);
      const held = await holder.acquire(REQUEST);
      const { code, said } = await run(['release', 'stock:42'], {
        ask: async () => {
          await held.release();
          return true;
        },
      });
      expect(said).toContain('It was released meanwhile.');
      expect(code).toBe(ExitCode.FREE);
    });

    it('opens a lock that holdAtLeast keeps closed', async () => {
      await (await holder.acquire({ ...REQUEST, holdAtLeast: 60_000 })).release();
      expect((await run(['inspect', 'stock:42'])).code).toBe(ExitCode.DONE);
      expect((await run(['release', 'stock:42', '--yes'])).code).toBe(ExitCode.DONE);
      expect((await run(['inspect', 'stock:42'])).code).toBe(ExitCode.FREE);
    });

    it('says that the outcome is unknown when the answer is lost', async () => {
      await holder.acquire(REQUEST);
      const proxy = await losingAnswersAfter("publish(grant.holder, 'L-'", server);
      const args = ['release', 'stock:42', '--yes', '--timeout', '500', '--redis'];
      const { code, said } = await outcomeOf([...args, `redis://:${PASSWORD}@127.0.0.1:${proxy.port}`]);
      await proxy.close();
      expect(said).toContain('may have been released, or not: inspect it.');
      expect(code).toBe(ExitCode.UNREACHABLE);
      expect((await run(['inspect', 'stock:42'])).code).toBe(ExitCode.FREE);
    });

    async function expectHeldBy(token: number | undefined): Promise<void> {
      const { printed } = await run(['inspect', 'stock:42', '--json']);
      expect(JSON.parse(printed)).toMatchObject({ held: true, holders: [{ token }] });
    }
  });

  describe('says that Redis can not be used, why, and nothing of the password', () => {
    it('when no server listens', async () => {
      const gone = await startRedis();
      await gone.stop();
      const outcome = await outcomeOf([
        'inspect',
        'a',
        '--redis',
        `redis://:${PASSWORD}@${gone.host}:${gone.port}`,
      ]);
      expectUnreachable(outcome, /ECONNREFUSED/);
    });

    it('when it is paused, within the time limit', async () => {
      const paused = await startRedis();
      paused.pause();
      const outcome = await beforeTimer(
        4_000,
        outcomeOf(['inspect', 'a', '--redis', paused.url, '--timeout', '300']),
      );
      expectUnreachable(outcome, /No answer from .* within 300 ms/);
      paused.resume();
    });

    it('when the password is wrong, or missing', async () => {
      const address = `${server.host}:${server.port}`;
      expectUnreachable(
        await outcomeOf(['inspect', 'a', '--redis', `redis://:${PASSWORD}x@${address}`]),
        /WRONGPASS/,
      );
      expectUnreachable(await outcomeOf(['inspect', 'a', '--redis', `redis://${address}`]), /NOAUTH/);
    });

    function expectUnreachable({ code, printed, said }: Outcome, reason: RegExp): void {
      expect(said).toMatch(reason);
      expect(printed).toBe('');
      expect(said).not.toContain(PASSWORD);
      expect(code).toBe(ExitCode.UNREACHABLE);
    }
  });

  it('takes the address from the variable REDIS_URL', async () => {
    await holder.acquire(REQUEST);
    const outcome = await outcomeOf(['inspect', 'stock:42'], { environment: { REDIS_URL: url } });
    expect(outcome.code).toBe(ExitCode.DONE);
  });

  it('explains itself, and says what is wrong with a command line', async () => {
    expect((await outcomeOf(['--help'])).printed).toContain('release takes the lock away from a holder');
    expect((await outcomeOf(['--version'])).printed).toBe('1.2.3\n');
    const { code, said } = await outcomeOf(['inspect']);
    expect(said).toContain('Name the lock');
    expect(code).toBe(ExitCode.USAGE);
  });
});

async function outcomeOf(args: readonly string[], more: Partial<CommandIo> = {}): Promise<Outcome> {
  let [printed, said] = ['', ''];
  const code = await runCommand(args, {
    environment: {},
    version: '1.2.3',
    print: (text) => void (printed += text),
    say: (text) => void (said += text),
    ...more,
  });
  return { code, printed, said };
}

/** Runs a step between the command's last inspection and its release. */
function beforeForceRelease(step: () => Promise<unknown>): void {
  const spy = jest.spyOn(RedisLockStrategy.prototype, 'forceRelease');
  spy.mockImplementation(async function (this: RedisLockStrategy, key, token) {
    spy.mockRestore();
    await step();
    return this.forceRelease(key, token);
  });
}

/** A way to a server on which no answer comes back any more, once something that contains the text was sent. */
async function losingAnswersAfter(
  text: string,
  server: { readonly host: string; readonly port: number },
): Promise<{ readonly port: number; close(): Promise<void> }> {
  const proxy = createServer((client) => {
    let isLosing = false;
    const upstream = connect(server.port, server.host);
    client.on('data', (data) => {
      isLosing ||= data.includes(text);
      upstream.write(data);
    });
    upstream.on('data', (data) => void (isLosing || client.write(data)));
    for (const socket of [client, upstream]) socket.on('error', () => undefined);
    client.once('close', () => upstream.destroy());
  });
  proxy.listen(0, '127.0.0.1');
  await once(proxy, 'listening');
  return {
    port: (proxy.address() as AddressInfo).port,
    close: () => new Promise((resolve) => proxy.close(() => resolve())),
  };
}
