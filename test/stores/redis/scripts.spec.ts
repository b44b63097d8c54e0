import { execFileSync } from 'node:child_process';
import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { processNamed, ScriptBench, START } from '../../support/script-bench';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import { readReport } from '../../../libs/lock/src/stores/redis/core/reply-parser';

const SCRIPTS = join(__dirname, '../../../libs/lock/src/stores/redis/core/scripts');

const [A, B, C] = ['A', 'B', 'C'].map(processNamed) as [string, string, string];

describe('the scripts as files', () => {
  it('are what scripts.generated.ts holds', () => {
    execFileSync(process.execPath, [join(SCRIPTS, 'generate-scripts.mjs'), '--check']);
  });

  it.each(readdirSync(SCRIPTS).filter((file) => file.endsWith('.lua')))(
    '%s uses the keys and arguments that its header names',
    (file) => {
      const text = readFileSync(join(SCRIPTS, file), 'utf8').replace(/^-- @include (\S+)$/gm, (_, name) =>
        readFileSync(join(SCRIPTS, 'includes', `${name}.lua`), 'utf8'),
      );
      const header = text.slice(0, text.search(/^[^-\n]/m));
      const indexes = (part: string): string[] => [...new Set(part.match(/\b(?:KEYS|ARGV)\[\d\]/g))].sort();
      expect(indexes(header)).toEqual(indexes(text.replace(/^\s*--.*$/gm, '')));
      expect(header).toMatch(/^-- Returns /m);
    },
  );
});

describe('the scripts', () => {
  let server: RedisServer;
  let bench: ScriptBench;

  beforeAll(async () => {
    server = await startRedis();
    bench = new ScriptBench(server.url);
  });
  afterAll(async () => {
    bench.close();
    await server.stop();
  });
  beforeEach(() => (bench.clock = START));
  afterEach(() => bench.reset());

  const pass = (milliseconds: number): void => void (bench.clock += milliseconds * 1_000);

  /** Takes the lock for a process, and returns the token. */
  const hold = async (process: string, lease = 1_000): Promise<string> =>
    tokenIn(await bench.sync(process, { entries: `1:1:${lease}` }));

  it('grant a free lock, with the time as its token', async () => {
    expect(readReport(await bench.sync(A, { entries: '7' }))).toMatchObject({
      grants: [{ token: String(START), entryIds: [7] }],
      ends: START / 1_000 + 1_000,
    });
  });

  it('count on above a counter that is ahead of the clock', async () => {
    await bench.redis.set(bench.keys[0], '9000000000000000');
    expect(await hold(A)).toBe('9000000000000001');
    expect(readReport(await bench.sync(B, { entries: '1' })).tickets.get(1)).toBe('9000000000000002');
  });

  it('hand off in the order of the queue', async () => {
    await Promise.all([B, C].map((process) => bench.listen(process)));
    const token = await hold(A);
    await bench.sync(C, { entries: '1' });
    // Neighbours of one process share a grant if they want the same lease.
    await bench.sync(B, { entries: '1,2,3:1:5000' });
    await bench.sync(C, { entries: '2' });
    const served: string[] = [];
    let holder = [A, token] as const;
    while (served.length < 4) {
      const reply = await bench.sync(holder[0], { releases: holder[1] });
      // The next one is told by the reply to the release, or by a message.
      const [message = `${holder[0]} ${reply}`] = await bench.messages();
      holder = [message.slice(0, 32), tokenIn(message.slice(33))];
      served.push(`${message[0]}${readReport(message.slice(33)).grants[0]?.entryIds.join()}`);
    }
    expect(served).toEqual(['C1', 'B1,2', 'B3', 'C2']);
  });

  it('release a lock and grant it again with one command, unless another process waits', async () => {
    const first = await hold(A);
    const again = tokenIn(await bench.sync(A, { entries: '2', releases: first }));
    expect(again > first).toBe(true);
    await bench.listen(B);
    await bench.sync(B, { entries: '1' });
    expect(readReport(await bench.sync(A, { entries: '3', releases: again })).holder).toBe(B);
  });

  it('leave the next holder alone when a release arrives late, and twice', async () => {
    const late = await hold(A, 20);
    pass(20);
    await hold(B);
    for (const releases of [late, late]) {
      expect(readReport(await bench.sync(A, { releases })).holder).toBe(B);
    }
  });

  it('leave a released lock free when an extension arrives late', async () => {
    const token = await hold(A);
    await bench.sync(A, { releases: token });
    expect((await bench.extend(A, token, 1_000))[0]).toBe('X');
  });

  it('leave other entries alone when one is cancelled on a host whose name ends with a digit', async () => {
    await hold(A);
    await bench.sync(B, { entries: '2,12' });
    await bench.sync(B, { cancels: '2' });
    expect(await bench.queue()).toEqual([`${B}12:1:1000:1`]);
  });

  it('hand off when the memory is full', async () => {
    const token = await hold(A);
    await bench.sync(B, { entries: '1' });
    await bench.listen(B);
    await bench.redis.config('SET', 'maxmemory', '1');
    try {
      await expect(bench.sync(C, { entries: '1' })).rejects.toThrow('OOM');
      await bench.sync(A, { releases: token });
      expect(await bench.messages()).toHaveLength(1);
    } finally {
      await bench.redis.config('SET', 'maxmemory', '0');
    }
  });

  it('pass over dead processes, though a tool subscribes to every channel', async () => {
    const tool = bench.redis.duplicate();
    await tool.psubscribe('*');
    await bench.listen(C);
    const token = await hold(A);
    for (const process of [B, C]) await bench.sync(process, { entries: '1' });
    await bench.sync(A, { releases: token });
    tool.disconnect();
    expect(await bench.messages()).toEqual([expect.stringContaining(`${C} G`)]);
  });

  it('clear 10 000 entries of dead processes in bounded steps', async () => {
    await hold(A, 20);
    await bench.sync(B, { entries: '1' });
    const fill = bench.redis.pipeline();
    for (let at = 0; at < 10_000; at += 1)
      fill.zadd(bench.keys[1], at, `${processNamed(`dead ${at % 100}`)}${at}:1:1000:1`);
    await fill.exec();
    pass(20);
    let left = 10_001;
    let reply: string;
    do {
      reply = await bench.sync(B, {});
      const before = left;
      left = await bench.redis.zcard(bench.keys[1]);
      expect(before - left).toBeLessThanOrEqual(1_000);
    } while (reply[1] === '+');
    expect([readReport(reply).grants[0]?.entryIds, left]).toEqual([[1], 0]);
  });

  it('lose one lease, not one per entry, to a machine that vanished with open sockets', async () => {
    await bench.listen(B);
    const token = await hold(A);
    for (let id = 1; id <= 20; id += 1) {
      await bench.sync(B, { entries: `${id}:1:50` });
      await bench.sync(C, { entries: `${id}` });
    }
    await bench.sync(A, { releases: token });
    pass(50);
    let reply = await bench.sync(C, {});
    for (let id = 1; id <= 20; id += 1) {
      expect(readReport(reply).grants[0]?.entryIds).toEqual([id]);
      reply = await bench.sync(C, { releases: tokenIn(reply) });
    }
  });

  it('let no non-waiting call pass the queue when a lease expired', async () => {
    await bench.listen(B);
    await hold(A, 20);
    await bench.sync(B, { entries: '1' });
    pass(20);
    expect(readReport(await bench.sync(C, { entries: '1', tries: true })).holder).toBe(B);
    expect(await bench.messages()).toHaveLength(1);
  });

  describe('with several holders', () => {
    it('report the grant of a cancelled call, because the answer may have been lost', async () => {
      const entries = '1:1:1000:2';
      const token = tokenIn(await bench.sync(A, { entries, tries: true }));
      expect(tokenIn(await bench.sync(A, { cancels: entries }))).toBe(token);
    });

    it('release a holder completely that was extended again after its lease had ended', async () => {
      const entries = '1:1:100:2';
      const token = tokenIn(await bench.sync(A, { entries }));
      await bench.redis.del(...bench.keys);
      for (let time = 1; time <= 2; time += 1) {
        await bench.extend(A, token, 100, entries);
        pass(100);
      }
      await bench.extend(A, token, 1_000, entries);
      await bench.sync(A, { releases: token });
      expect(readReport(await bench.sync(B, { entries: '1' })).grants).toHaveLength(1);
    });

    it('close the lock for a ttl after data loss, however long a holder was extended', async () => {
      const entries = '1:1:100:2';
      const token = tokenIn(await bench.sync(A, { entries }));
      await bench.redis.del(...bench.keys);
      await bench.extend(A, token, 3_600_000, entries);
      expect(readReport(await bench.sync(B, { entries })).isGracePeriod).toBe(true);
      pass(100);
      expect(readReport(await bench.sync(B, {})).grants).toHaveLength(1);
    });

    it('keep later readers behind a writer where an ACL forbids PUBSUB', async () => {
      const reader = '1:1:1000:2';
      await bench.sync(A, { entries: reader });
      await bench.sync(B, { entries: '1' });
      await bench.redis.call('ACL', 'SETUSER', 'default', '-pubsub');
      try {
        expect(readReport(await bench.sync(C, { entries: reader })).grants).toEqual([]);
      } finally {
        await bench.redis.call('ACL', 'SETUSER', 'default', '+pubsub');
      }
      expect(await bench.queue()).toEqual([`${B}1:1:1000:1`, `${C}${reader}`]);
    });
  });

  describe('with many holders', () => {
    const reader = (id: number, lease = 1_000, limit = 1_000): string => `${id}:1:${lease}:${limit}`;

    /** Lets readers of a process in one by one, a millisecond apart, and returns their tokens. */
    async function read(process: string, count: number, limit?: number): Promise<readonly string[]> {
      const tokens: string[] = [];
      for (let id = 1; id <= count; id += 1) {
        const { grants } = readReport(await bench.sync(process, { entries: reader(id, 1_000, limit) }));
        tokens.push(...grants.filter(({ entryIds }) => entryIds[0] === id).map(({ token }) => token));
        pass(1);
      }
      expect(tokens).toHaveLength(count);
      return tokens;
    }

    it.each([
      ['sent again', { entries: reader(30), isRepeated: true }],
      ['cancelled', { cancels: reader(30) }],
    ])('report only the grant of an entry that is %s', async (_, said) => {
      const tokens = await read(A, 40);
      expect(readReport(await bench.sync(A, said)).grants.map(({ token }) => token)).toEqual([tokens[29]]);
    });

    it('lift the lowest limit when its holder releases', async () => {
      await read(A, 39);
      const [strictest] = await read(B, 1, 40);
      expect((await bench.sync(A, { entries: reader(40) }))[0]).toBe('Q');
      await bench.listen(A);
      await bench.sync(B, { releases: strictest });
      expect((await bench.sync(A, { entries: reader(41) }))[0]).toBe('G');
    });

    it('give the place of an expired or kept lease to a waiter, and no earlier', async () => {
      const tokens = await read(A, 40, 40);
      await bench.sync(A, { releases: `${tokens[20]}:500` });
      await bench.sync(B, { entries: `${reader(1, 9_000, 40)},${reader(2, 9_000, 40)}` });
      const granted = async (): Promise<number> => readReport(await bench.sync(B, {})).grants.length;
      pass(499);
      expect(await granted()).toBe(0);
      pass(1);
      expect(await granted()).toBe(1);
      bench.clock = START + 1_000_000;
      expect(await granted()).toBe(2);
    });

    it('renew and release when the memory is full', async () => {
      const tokens = await read(A, 40);
      await bench.redis.config('SET', 'maxmemory', '1');
      try {
        await expect(bench.sync(B, { entries: reader(1) })).rejects.toThrow('OOM');
        expect(await bench.extend(A, tokens[7], 1_000, reader(8))).toMatch(/^E-/);
        for (const releases of tokens) await bench.sync(A, { releases });
      } finally {
        await bench.redis.config('SET', 'maxmemory', '0');
      }
      expect(await bench.redis.strlen(bench.keys[0])).toBe(16);
    });

    it.each([
      ['old', B],
      ['new', A],
    ])('keep a writer out until the last of old and new readers is done: %s', async (_, last) => {
      bench.released.add(B).add(last === A ? C : B);
      const tokens = { [B]: await read(B, 30), [A]: await read(A, 30) };
      await bench.listen(C);
      await bench.sync(C, { entries: '1' });
      for (let at = 0; at < 30; at += 1) {
        for (const process of last === A ? [B, A] : [A, B]) {
          expect(await bench.messages()).toEqual([]);
          expect(await bench.extend(process, tokens[process][at], 1_000, reader(at + 1))).toMatch(/^E-/);
          await bench.sync(process, { releases: tokens[process][at] });
        }
      }
      expect(await bench.messages()).toEqual([expect.stringContaining(`${C} G`)]);
    });

    it('count a grant that an old process has reclaimed', async () => {
      bench.released.add(B);
      const [old] = await read(B, 1, 32);
      const tokens = await read(A, 30, 32);
      await bench.redis.del(...bench.keys);
      for (const [at, token] of tokens.entries())
        await bench.extend(A, token, 9_000, reader(at + 1, 100, 32));
      expect(await bench.extend(B, old, 9_000, reader(1, 100, 32))).toMatch(/^E\+/);
      expect(await bench.extend(A, tokens[29], 9_000, reader(30, 100, 32))).toMatch(/^E-/);
      pass(100);
      const reply = await bench.sync(C, { entries: `${reader(1)},${reader(2)}` });
      expect(readReport(reply).grants).toHaveLength(1);
    });

    it('keep the key for as long as an old process has extended its lease', async () => {
      const day = 86_400_000;
      bench.released.add(B);
      const [old] = await read(B, 1);
      const [token] = await read(A, 30);
      await bench.extend(B, old, day, reader(1));
      await bench.sync(A, { releases: token });
      expect(await bench.redis.pttl(bench.keys[0])).toBeGreaterThan(day);
    });
  });

  describe('after Redis lost its data', () => {
    it('grant nothing for one ttl when a process has a ticket that Redis never gave', async () => {
      const ticket = START + 60_000_000;
      expect(
        readReport(await bench.sync(B, { entries: `1:1:9999:1:${ticket}`, ttl: 100 })).isGracePeriod,
      ).toBe(true);
      pass(99);
      expect((await bench.sync(C, { entries: '1', tries: true }))[0]).toBe('Q');
      pass(1);
      expect(readReport(await bench.sync(B, {})).grants[0]?.entryIds).toEqual([1]);
    });

    it('grant nothing that was not used since the start, while the server is younger than a ttl', async () => {
      const command = { entries: '1:1:9999', ttl: 100, startedAt: START };
      expect(readReport(await bench.sync(A, command)).isGracePeriod).toBe(true);
      pass(100);
      expect(readReport(await bench.sync(A, command)).grants[0]?.entryIds).toEqual([1]);
    });

    it('close a lock for one ttl if the start is in the future', async () => {
      const reply = await bench.sync(A, { entries: '1', ttl: 100, startedAt: START + 9 * 3_600_000_000 });
      expect(readReport(reply)).toMatchObject({ isGracePeriod: true, ends: START / 1_000 + 100 });
    });

    it('keep the grace period of a long ttl when a short one asks', async () => {
      await bench.sync(A, { entries: '1', ttl: 60_000, startedAt: START });
      const reply = await bench.sync(B, { entries: '1', ttl: 100, startedAt: START });
      expect(readReport(reply)).toMatchObject({ isGracePeriod: true, ends: START / 1_000 + 60_000 });
    });

    it('let the holder reclaim the lock, and waiters their order', async () => {
      const token = await hold(A);
      const [first, second] = [
        readReport(await bench.sync(B, { entries: '1' })).tickets.get(1),
        readReport(await bench.sync(C, { entries: '1' })).tickets.get(1),
      ];
      await bench.redis.del(...bench.keys);
      await bench.sync(C, { entries: `1:1:1000:1:${second}`, ttl: 1_000 });
      expect(await bench.extend(A, token, 1_000)).toMatch(/^E\+/);
      await bench.sync(B, { entries: `1:1:1000:1:${first}` });
      expect(await bench.queue()).toEqual([`${B}1:1:1000:1`, `${C}1:1:1000:1`]);
      expect(readReport(await bench.sync(B, {})).holder).toBe(A);
    });
  });

  it('leave only a counter behind, and that for an hour', async () => {
    const token = await hold(A);
    await bench.sync(B, { entries: '1' });
    await bench.sync(B, { cancels: '1' });
    await bench.sync(A, { releases: token });
    expect(await bench.redis.keys('*')).toEqual([bench.keys[0]]);
    expect(await bench.redis.strlen(bench.keys[0])).toBe(16);
    expect(await bench.redis.pttl(bench.keys[0])).toBeGreaterThan(0);
  });
});

function tokenIn(reply: string): string {
  const [grant] = readReport(reply).grants;
  if (grant === undefined) throw new Error(`No grant: ${reply}`);
  return grant.token;
}
