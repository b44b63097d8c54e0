import { Grant } from './grant.js';
import { RedisClock } from './redis-clock.js';
import { LockCore, type CoreSettings } from './lock-core.js';
import type { Caller, Command, Conversation } from './lock-core.types.js';

const PROCESS = 'A'.repeat(31) + '1';
const OTHER = 'B'.repeat(31) + '1';
const TERMS = { waits: true, ttl: 10_000, holdAtLeast: 0, limit: 1 };

/** One lock of one process, with a Redis whose replies the test writes. All clocks show the same time. */
class Scene {
  /** The results that the calls were given, in order, such as "a has the lock". */
  readonly heard: string[] = [];
  readonly sent: Command[] = [];
  now = 1_700_000_000_000;
  readonly core: LockCore;
  private readonly calls = new Map<string, Caller>();
  private lastId = 0;

  constructor(settings: Partial<CoreSettings> = {}) {
    this.core = new LockCore(
      { process: PROCESS, bypass: 0, replicas: 0, nextId: () => ++this.lastId, random: () => 0, ...settings },
      {
        send: (command) => this.sent.push(command),
        subscribe: () => this.heard.push('subscribe'),
        replicate: () => undefined,
        gracePeriodBegan: () => undefined,
        grantMissed: () => undefined,
        gather: () => undefined,
      },
    );
    this.connect();
  }

  connect(change: Partial<Conversation> = {}): void {
    const conversation = { inboxes: 'Sinbox:', clock: new RedisClock(), subscribes: false, ...change };
    this.core.setConversation({ server: { recentStart: () => undefined }, ...conversation }, this.now);
  }

  acquire(name: string, change: Partial<Caller> = {}): void {
    const call: Caller = {
      ...TERMS,
      ...change,
      granted: () => this.heard.push(`${name} has the lock`),
      refused: ({ busy }) => this.heard.push(`${name}: ${busy ? 'busy' : 'unavailable'}`),
      released: () => this.heard.push(`${name} has released`),
      extended: (failure) => this.heard.push(`${name} ${failure ? 'was not' : 'is'} extended`),
      lost: () => this.heard.push(`${name} lost the lock`),
    };
    this.calls.set(name, call);
    this.core.acquire(call, this.now);
  }

  release(name: string): void {
    this.core.release(this.call(name), this.now);
  }

  extend(name: string, duration: number): void {
    this.core.extend(this.call(name), duration, this.now);
  }

  giveUp(name: string): boolean {
    return this.core.giveUp(this.call(name));
  }

  /**
   * Returns and clears the commands that were sent to Redis. Each is reduced to the script's arguments for waiters, releases and
   * cancellations.
   */
  takeSent(): string[] {
    return this.sent
      .splice(0)
      .map(({ args: [requests = '', , releases, cancels] }) =>
        [requests.slice(32), releases, cancels].join(' ').trim(),
      );
  }

  private call(name: string): Caller {
    const call = this.calls.get(name);
    if (call === undefined) throw new Error(`${name} did not ask.`);
    return call;
  }

  /** Replies to the oldest command. */
  reply(text: string): void {
    const command = this.sent.shift();
    if (command === undefined) throw new Error('Nothing was sent.');
    this.core.replied(command, text, this.now);
  }

  granted(token: number, entry: string, ends = this.now + 10_000): string {
    return `G-${this.now}${ends}${String(token).padStart(16, '0')}${entry};`;
  }

  queued(tickets: string): string {
    return `Q-${this.now}${this.now + 10_000}${OTHER};${tickets}`;
  }
}

describe('the core of a lock', () => {
  it.each([0, 8])('takes linear work for a burst of non-waiting calls, with bypass %i', (bypass) => {
    const scene = new Scene({ bypass });
    const entries = scene.core['entries'];
    let visits = 0;
    jest.spyOn(entries, 'values').mockImplementation(function* () {
      for (const [, entry] of entries) {
        visits += 1;
        yield entry;
      }
      return undefined;
    });
    const names = Array.from({ length: 200 }, (_, index) => `call ${index}`);
    for (const name of names) scene.acquire(name, { waits: false });
    while (scene.sent.length > 0) scene.reply(scene.queued(''));
    expect(scene.heard).toEqual(names.map((name) => `${name}: busy`));
    expect(visits).toBeLessThanOrEqual(names.length);
  });

  it('serves a single call with two commands', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.release('a');
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual(['W 0000000000000005:0']);
    expect(scene.heard).toEqual(['a has the lock']);
  });

  it('releases the lock and asks for it again with one command', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.release('a');
    scene.acquire('b');
    expect(scene.takeSent()).toEqual(['W4:1:10000:1:0 0000000000000005:0']);
  });

  it('puts calls that come within a millisecond into one entry, and serves them all by its grant', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    for (const call of ['b', 'c']) scene.acquire(call);
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual([]);
    scene.now += 1;
    scene.acquire('d');
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual(['W6:3:10000:1:0']);
    scene.core.received(scene.granted(8, '2:1:10000:1'), scene.now);
    scene.release('a');
    scene.core.received(scene.granted(9, '6:3:10000:1'), scene.now);
    for (const call of ['b', 'c', 'd']) scene.release(call);
    expect(scene.heard.filter((line) => line.endsWith('has the lock'))).toHaveLength(4);
  });

  it('holds no call back for longer than 2 ms, and none that does not wait', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    scene.acquire('b');
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual([]);
    expect(scene.core.wakeAt).toBe(scene.now + 2);
    scene.acquire('c', { waits: false });
    expect(scene.takeSent()).toEqual(['W5:1:10000:1:0', 'T6:1:10000:1:0']);
  });

  it.each([
    ['an extension', { ttl: 10_000 }, 3_600_000],
    ['holdAtLeast', { ttl: 10_000, holdAtLeast: 3_600_000 }, 0],
  ])('does not prolong %s by its renewals, because its holder may die', (_what, change, extension) => {
    const scene = new Scene();
    const end = scene.now + 3_600_000;
    scene.acquire('a', change);
    let redisEnds = scene.now + (extension === 0 ? 3_700_000 : 10_000);
    scene.reply(scene.granted(5, '2:1:10000:1', redisEnds));
    if (extension > 0) scene.extend('a', extension);
    while (scene.now < end + 60_000) {
      for (const { args } of scene.sent) redisEnds = Math.max(redisEnds, scene.now + Number(args[1]));
      while (scene.sent.length > 0) scene.reply(`E-${scene.now}${redisEnds}`);
      expect(redisEnds).toBeLessThan(Math.max(end + 120_000, scene.now + 11_000));
      scene.now += 3_000;
      scene.core.tick(scene.now);
    }
    expect(scene.heard).not.toContain('a lost the lock');
  });

  it('confirms no extension by the late reply to an earlier renewal', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.now += 4_000;
    scene.core.tick(scene.now);
    const late = `E-${scene.now}${scene.now + 10_000}`;
    scene.now += 100;
    scene.extend('a', 1);
    scene.reply(late);
    scene.reply(`X-${scene.now}`);
    expect(scene.heard).toEqual(['a has the lock', 'a lost the lock', 'a was not extended']);
  });

  it('sends an extension at once, though an earlier reply comes first', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.now += 4_000;
    scene.core.tick(scene.now);
    scene.now += 1;
    // A new waiter delays all commands until the next `tick()`.
    scene.acquire('b');
    scene.extend('a', 1);
    scene.reply(`E-${scene.now}${scene.now + 10_000}`);
    scene.core.tick(scene.now);
    expect(scene.sent.map(({ script }) => script)).toContain('extend');
  });

  it.each(['renewal', 'grant'])('starts no holdAtLeast on the shorter %s of another call', (kind) => {
    const scene = new Scene({ bypass: 1 });
    scene.acquire('a');
    scene.acquire('b', { holdAtLeast: 60_000 });
    scene.core.tick(scene.now);
    if (kind === 'grant') scene.giveUp('a');
    scene.reply(scene.granted(5, '2:2:10000:1'));
    if (kind === 'renewal') {
      scene.now += 4_000;
      scene.core.tick(scene.now);
      scene.release('a');
      scene.reply(`E-${scene.now}${scene.now + 10_000}`);
    }
    scene.core.tick(scene.now);
    expect(scene.heard).not.toContain('b has the lock');
    const lease = Number(scene.sent[0]?.args[1]);
    expect(lease).toBeGreaterThan(60_000);
    const reply = `E-${scene.now}${scene.now + lease}`;
    // Call b gets the lock even after a slow reply to the renewal. If it needed another renewal each time, it would never start.
    scene.now += 3_000;
    scene.reply(reply);
    expect(scene.heard).toContain('b has the lock');
  });

  it.each([1, 2, Infinity])('leaves a long holdAtLeast to Redis with many keys and limit %d', (limit) => {
    const scene = new Scene({ hasManyKeys: () => true });
    scene.acquire('a', { ttl: 70_000, holdAtLeast: 60_000, limit });
    scene.reply(scene.granted(5, `2:1:70000:${Math.min(limit, 999_999_999)}`, scene.now + 70_000));
    scene.now += 1_000;
    scene.release('a');
    scene.core.tick(scene.now);
    expect(scene.sent.map(({ args }) => args[2])).toEqual(['0000000000000005:59000:0000000000000005']);
    expect(scene.heard).toEqual(['a has the lock', 'a has released']);
    scene.reply('R');
    expect(scene.core.isIdle).toBe(true);
  });

  it.each([
    ['with few keys', false, { holdAtLeast: 60_000 }],
    ['of a reader', false, { holdAtLeast: 60_000, limit: Infinity }],
    ['that is short', true, { holdAtLeast: 5_000 }],
    ['of a job', true, { holdAtLeast: 60_000, isAlwaysRestored: true }],
  ])('keeps the grant for a holdAtLeast %s', (_what, hasMany, terms) => {
    const scene = new Scene({ hasManyKeys: () => hasMany });
    scene.acquire('a', terms);
    scene.reply(scene.granted(5, '2:1:70000:1', scene.now + 70_000));
    expect(scene.core.keepsClosed(scene.now)).toBe(false);
    scene.release('a');
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual([]);
    expect(scene.core.keepsClosed(scene.now)).toBe(true);
  });

  it('lets no call inherit the extension of the one before', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    for (const call of ['b', 'c']) scene.acquire(call);
    scene.now += 2;
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual(['W5:2:10000:1:0']);
    scene.core.received(scene.granted(8, '2:1:10000:1,5:2:10000:1'), scene.now);
    scene.release('a');
    scene.extend('b', 3_600_000);
    scene.release('b');
    scene.core.tick(scene.now);
    expect(scene.heard).toContain('b has the lock');
    expect(scene.heard).not.toContain('c has the lock');
    expect(scene.takeSent().at(-1)).toMatch(/^W\d+:1:10000:1:0000000000000008 0000000000000008:0$/);
  });

  it('renews a lock that only holdAtLeast keeps no more often than others', () => {
    const scene = new Scene();
    scene.acquire('a', { holdAtLeast: 8_000 });
    const ends = scene.now + 10_000;
    scene.reply(scene.granted(5, '2:1:10000:1', ends));
    scene.release('a');
    let renewals = 0;
    for (const end = scene.now + 8_000; scene.now < end; scene.now += 1) {
      scene.core.tick(scene.now);
      if (scene.sent.length === 0) continue;
      scene.reply(`E-${scene.now}${ends}`);
      renewals += 1;
    }
    expect(renewals).toBe(2);
  });

  it('sends everything again with its tickets when the connection breaks while three calls wait', () => {
    const scene = new Scene();
    for (const call of ['a', 'b', 'c']) {
      scene.acquire(call);
      scene.core.tick(scene.now);
    }
    scene.reply(scene.queued('2:0000000000000007'));
    scene.reply(scene.queued('4:0000000000000008'));
    scene.core.setConversation(undefined, scene.now, new Error('the connection was closed'));
    scene.takeSent();
    scene.connect();
    // Call c never got a reply, so it is sent without a queue position (0).
    expect(scene.takeSent()).toEqual([
      'W2:1:10000:1:0000000000000007,4:1:10000:1:0000000000000008,6:1:10000:1:0',
    ]);
    expect(scene.heard).toEqual([]);
  });

  it('cancels an entry of an earlier connection when its call gives up while disconnected', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    scene.core.setConversation(undefined, scene.now, new Error('the connection was closed'));
    scene.giveUp('a');
    scene.connect();
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual(['W  2:1:10000:1']);
  });

  it('serves the call that arrived first, whichever entry was granted', () => {
    const scene = new Scene();
    for (const call of ['a', 'b']) {
      scene.acquire(call);
      scene.core.tick(scene.now);
    }
    scene.reply(scene.queued('2:0000000000000007'));
    scene.reply(scene.queued('4:0000000000000008'));
    // Redis dropped the queue entry of call a, because the process's Pub/Sub connection was down for a moment, and grants the entry of call
    // b.
    scene.core.received(scene.granted(9, '4:1:10000:1'), scene.now);
    expect(scene.heard).toEqual(['a has the lock']);
    // The queue entry of call a has no waiter any more, so it is cancelled.
    expect(scene.takeSent()).toEqual(['W  2:1:10000:1']);
    scene.release('a');
    scene.core.tick(scene.now);
    // Call b gets a new queue entry, at the queue position (8) of the entry that call a has used up.
    expect(scene.takeSent()).toEqual(['W5:1:10000:1:0000000000000008 0000000000000009:0']);
  });

  it('starts no work by a grant that comes too late, and queues again', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    const grant = scene.granted(9, '2:1:10000:1');
    scene.now += 11_000;
    scene.core.received(grant, scene.now);
    // The old queue entry is also cancelled, because the periodic resending of entries may have put it into Redis' queue again.
    expect(scene.takeSent()).toEqual(['W3:1:10000:1:0000000000000007 0000000000000009:0 2:1:10000:1']);
    expect(scene.heard).toEqual([]);
  });

  it('asks again for a non-waiting call while Redis clears dead waiters away', () => {
    const scene = new Scene();
    scene.acquire('a', { waits: false });
    scene.reply(`Q+${scene.now}${'0'.repeat(13)}${'.'.repeat(32)};`);
    expect(scene.heard).toEqual([]);
    expect(scene.takeSent()).toEqual(['T2:1:10000:1:0']);
  });

  it('cancels the entry of a grant that expired, because a sweep may have queued it again', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.now = scene.core.wakeAt;
    scene.core.tick(scene.now);
    scene.takeSent();
    scene.now = scene.core.wakeAt;
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual(['W 0000000000000005:0 2:1:10000:1']);
  });

  it('sends its entries again when a grant expired, because Redis drops them with it', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.acquire('b');
    scene.core.tick(scene.now);
    scene.reply(scene.queued('4:0000000000000007'));
    scene.now += 11_000;
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual(['W4:1:10000:1:0000000000000007 0000000000000005:0 2:1:10000:1']);
  });

  it('is not woken for a renewal that is on its way', () => {
    const scene = new Scene();
    for (const call of ['a', 'b']) scene.acquire(call);
    scene.core.tick(scene.now);
    scene.reply(scene.queued('2:0000000000000007'));
    scene.core.received(scene.granted(9, '2:1:10000:1,4:1:10000:1'), scene.now);
    scene.now = scene.core.wakeAt;
    scene.core.tick(scene.now);
    scene.release('a');
    expect(scene.heard).toEqual(['a has the lock', 'b has the lock', 'a has released']);
    expect(scene.core.wakeAt).toBeGreaterThan(scene.now);
  });

  it('does not put off its sweep because other calls get answers', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    const { wakeAt } = scene.core;
    scene.now += 5_000;
    scene.acquire('b');
    scene.now += 1;
    scene.core.tick(scene.now);
    scene.reply(scene.queued('4:0000000000000008'));
    expect(scene.core.wakeAt).toBe(wakeAt);
  });

  it('ignores a grant that Redis lost before it queued the entry again', () => {
    const scene = new Scene();
    scene.acquire('a');
    const late = scene.granted(9, '2:1:10000:1');
    scene.now += 5;
    scene.reply(scene.queued('2:0000000000000007'));
    scene.core.received(late, scene.now);
    expect(scene.heard).toEqual([]);
    expect(scene.takeSent()).toEqual([]);
  });

  it('cancels nothing when the message of a grant overtakes the reply with its ticket', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    scene.now = scene.core.wakeAt;
    scene.core.tick(scene.now);
    scene.core.received(scene.granted(9, '2:1:10000:1'), scene.now);
    scene.reply(scene.queued('2:0000000000000007'));
    expect(scene.heard).toEqual(['a has the lock']);
    expect(scene.takeSent()).toEqual([]);
  });

  it('cancels an entry that Redis queued again after it reported its grant', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.queued('2:0000000000000007'));
    scene.now = scene.core.wakeAt;
    scene.core.tick(scene.now);
    scene.core.received(scene.granted(9, '2:1:10000:1'), scene.now);
    scene.now += 1;
    scene.reply(scene.queued('2:0000000000000007'));
    expect(scene.heard).toEqual(['a has the lock']);
    expect(scene.takeSent()).toEqual(['W  2:1:10000:1']);
  });

  it('sends its entries again when a new grant replaces the one in hand', () => {
    const scene = new Scene();
    const [a, b, c] = ['2:1:10000:1', '4:1:10000:1', '6:1:10000:1'];
    scene.acquire('a');
    scene.reply(scene.granted(5, a));
    scene.acquire('b');
    scene.core.tick(scene.now);
    scene.reply(scene.queued('4:0000000000000007'));
    scene.acquire('c');
    scene.now += 1;
    scene.core.tick(scene.now);
    scene.reply(scene.granted(9, c));
    expect(scene.takeSent()).toEqual([`W${b}:0000000000000007`]);
    expect(scene.heard).toEqual(['a has the lock']);
  });

  it('asks again for a non-waiting call that was refused because of one that had given up', () => {
    const scene = new Scene();
    for (const call of ['a', 'b']) scene.acquire(call, { waits: false });
    scene.giveUp('a');
    const late = scene.granted(5, '2:1:10000:1');
    scene.reply(late);
    scene.reply(late);
    scene.core.tick(scene.now);
    expect(scene.heard).toEqual([]);
    expect(scene.takeSent()).toEqual(['T4:1:10000:1:0 0000000000000005:0 2:1:10000:1']);
  });

  it('asks Redis after a fault for a lock that a non-waiting call may have got after it gave up', () => {
    const scene = new Scene();
    scene.acquire('a', { waits: false });
    scene.giveUp('a');
    scene.core.setConversation(undefined, scene.now, new Error('the connection was closed'));
    scene.takeSent();
    scene.connect();
    scene.core.tick(scene.now);
    expect(scene.takeSent()).toEqual(['W  2:1:10000:1']);
    scene.core.received(scene.granted(5, '2:1:10000:1'), scene.now);
    expect(scene.takeSent()).toEqual(['W 0000000000000005:0']);
  });

  it('sends nothing more about a non-waiting call that was busy', () => {
    const scene = new Scene();
    scene.acquire('a', { waits: false });
    scene.reply(scene.queued(''));
    scene.core.tick(scene.now);
    expect(scene.heard).toEqual(['a: busy']);
    expect(scene.takeSent()).toEqual([]);
  });

  it('sends a failed release again in time, though other calls keep failing', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.release('a');
    scene.core.tick(scene.now);
    const failAll = (): void => {
      for (const command of scene.sent.splice(0)) scene.core.failed(command, new Error('OOM'), scene.now);
    };
    failAll();
    const { wakeAt } = scene.core;
    scene.now += 100;
    scene.acquire('b');
    failAll();
    expect(scene.core.wakeAt).toBe(wakeAt);
    scene.acquire('c');
    scene.reply(scene.queued('6:0000000000000007'));
    expect(scene.takeSent()).toEqual(['W 0000000000000005:0 4:1:10000:1']);
  });

  it('is busy only when another call had the lock meanwhile', () => {
    const scene = new Scene({ replicas: 1 });
    scene.acquire('a');
    scene.acquire('b');
    scene.reply(scene.granted(9, '2:1:10000:1'));
    scene.now += 100;
    expect(scene.giveUp('b')).toBe(false);
    scene.acquire('c');
    scene.core.replicated('0000000000000009', 1, scene.now);
    expect(scene.heard).toEqual(['a has the lock']);
    expect(scene.giveUp('c')).toBe(true);
  });

  it('sweeps when the lease of another process ends, though it shares the lock', () => {
    const scene = new Scene();
    scene.acquire('a', { limit: 2 });
    scene.reply(scene.granted(5, '2:1:10000:2'));
    scene.acquire('b', { limit: 2 });
    scene.core.tick(scene.now);
    scene.reply(`${scene.granted(5, '2:1:10000:2')}<${scene.now + 2_000}4:0000000000000007`);
    expect(scene.core.wakeAt).toBe(scene.now + 2_001);
  });

  it('releases a grant without waiters', () => {
    const scene = new Scene();
    scene.core.received(scene.granted(9, '2:1:10000:1'), scene.now);
    expect(scene.takeSent()).toEqual(['W 0000000000000009:0']);
  });

  it('ends the lock before Redis can grant it to another process', () => {
    const scene = new Scene();
    scene.acquire('a');
    scene.reply(scene.granted(5, '2:1:10000:1'));
    scene.core.setConversation(undefined, scene.now, new Error('the connection was closed'));
    expect(scene.core.wakeAt).toBeLessThan(scene.now + 10_000);
    scene.now = scene.core.wakeAt;
    scene.core.tick(scene.now);
    expect(scene.heard).toEqual(['a has the lock', 'a lost the lock']);
  });

  it('tells Redis that an entry was sent before, because it may have a grant', () => {
    const scene = new Scene();
    scene.acquire('a', { limit: Infinity });
    scene.connect();
    expect(scene.sent.map(({ args }) => args[6])).toEqual([undefined, 'again']);
  });

  it('looks at few of 200 readers when one comes or goes, and renews all in time', () => {
    const scene = new Scene();
    const enter = (reader: number): void => {
      scene.acquire(`reader ${reader}`, { limit: Infinity });
      scene.core.tick(scene.now);
      scene.reply(scene.granted(reader, `${2 * reader}:1:10000:999999999`));
    };
    for (let reader = 1; reader < 200; reader += 1) enter(reader);
    const looks = jest.spyOn(Grant.prototype, 'isInUse');
    enter(200);
    scene.release('reader 7');
    scene.core.tick(scene.now);
    expect(looks.mock.calls.length).toBeLessThan(20);
    looks.mockRestore();
    expect(scene.takeSent()).toEqual(['w 0000000000000007:0']);
    scene.now += 10_000 / 3;
    expect(scene.core.wakeAt).toBeLessThanOrEqual(scene.now);
    scene.core.tick(scene.now);
    expect(scene.sent.map(({ script }) => script)).toEqual(Array<string>(199).fill('extend'));
  });

  it('tries first on a Cluster, and subscribes only when the lock is not free', () => {
    const scene = new Scene();
    scene.connect({ subscribes: true });
    scene.acquire('a');
    expect(scene.sent[0]?.args[0]).toBe(`${PROCESS}T2:1:10000:1:0`);
    scene.reply(scene.queued(''));
    expect(scene.heard).toEqual(['subscribe']);
    scene.core.subscribed(scene.now);
    expect(scene.takeSent()).toEqual(['W2:1:10000:1:0']);
  });
});
