import { setTimeout as sleep } from 'node:timers/promises';
import { eventually } from '../../support/eventually';
import { describeOnSql, query } from '../../support/sql-locks';
import { TcpProxy } from '../../support/tcp-proxy';
import { outcome, lockRequest } from '../../support/typeorm/lock-bench';

const ONCE = { waitTime: 0 };
const LONG = { ttl: 600_000 };
const QUICK = { idleTimeout: 50, retryDelay: 2 };
const MINUTE = 60_000;

describeOnSql('the idle connections of sqlLock', (scene) => {
  const { locks, isPostgres } = scene;
  const open = (options = {}) => locks.open({ url: scene.url, ...QUICK, ...options });
  const sessionsOf = (url: string): Promise<unknown[]> =>
    query(
      url,
      isPostgres
        ? "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend' ORDER BY pid"
        : 'SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> connection_id() ORDER BY id',
    );
  const untilClosed = (url = scene.url): Promise<void> =>
    eventually('the connections are closed', async () => (await sessionsOf(url)).length === 0);

  /** Resolves when another strategy, which was used later and has a longer `idleTimeout`, has closed its connections. */
  async function outlastIdleTimeout(): Promise<void> {
    const url = await scene.createDatabase();
    await open({ url, idleTimeout: 5 * QUICK.idleTimeout });
    await untilClosed(url);
  }

  afterEach(() => jest.restoreAllMocks());

  it('are closed after the start and after each use, and calls go on working', async () => {
    const lock = await open();
    for (let round = 0; round < 2; round += 1) {
      await untilClosed();
      const lease = await lock.acquire(lockRequest('job', ONCE));
      await lease.extend(MINUTE);
      await lease.release();
    }
    await untilClosed();
    expect(await lock.inspect('job')).toMatchObject({ held: false });
    await untilClosed();
    expect(scene.log).toEqual([]);
  });

  it('stay open while a lock is held, and close after its loss', async () => {
    const proxy = await scene.openProxy();
    const lock = await open({ url: proxy.url });
    const lease = await lock.acquire(lockRequest('job', LONG));
    await lease.extend(2 * LONG.ttl);
    const { opened } = proxy;
    await outlastIdleTimeout();
    await query(scene.url, 'DELETE FROM distributed_lock_lease');
    expect([await outcome(lease.extend(3 * LONG.ttl)), proxy.opened]).toEqual(['LOCK_LOST', opened]);
    await untilClosed();
  });

  it('stay open between the tries of a waiter', async () => {
    const holder = await open();
    await holder.acquire(lockRequest('job', LONG));
    const proxy = await scene.openProxy();
    const lock = locks.build({ ...QUICK, url: proxy.url, retryDelay: MINUTE });
    void outcome(lock.acquire(lockRequest('job', { waitTime: Infinity })));
    await eventually('it waits', async () => (await holder.inspect('job')).waiters.length === 1);
    await outlastIdleTimeout();
    await lock.inspect('job');
    expect(proxy.opened).toBe(1);
  });

  it('stay open with idleTimeout: Infinity', async () => {
    await open({ idleTimeout: Infinity });
    await outlastIdleTimeout();
    expect(await sessionsOf(scene.url)).toHaveLength(2);
  });

  it('fail no call that comes while they close', async () => {
    const lock = await open({ idleTimeout: 4, retryDelay: 1 });
    for (let round = 0; round < 32; round += 1) {
      await (await lock.acquire(lockRequest('job', ONCE))).release();
      await sleep(round % 8);
    }
  });

  it('are opened again for a database that needs longer than timeout to wake', async () => {
    const timeout = 2_000;
    const proxy = await TcpProxy.open(scene.server);
    const lock = await open({ url: Object.assign(new URL(scene.url), { port: proxy.port }).href, timeout });
    await untilClosed();
    proxy.fallSilent();
    const call = outcome(lock.acquire(lockRequest('job', ONCE)));
    await sleep(timeout + 100);
    proxy.speakAgain();
    expect(await call).toBe('fine');
    await lock.close();
    await proxy.close();
  });

  it('log in again with the password that the options have by then', async () => {
    const { hostname: host, port, username: user, password, pathname } = new URL(scene.url);
    const options = { host, port: Number(port), user, password: 'expired', database: pathname.slice(1) };
    const lock = locks.build({ type: scene.id, options });
    options.password = password;
    expect(await outcome(lock.acquire(lockRequest('job', ONCE)))).toBe('fine');
  });

  it('stop the timer of the purge, until the next call', async () => {
    const [started, stopped] = [
      jest.spyOn(globalThis, 'setInterval'),
      jest.spyOn(globalThis, 'clearInterval'),
    ];
    const timers = (): unknown[] =>
      started.mock.results
        .filter((_, index) => started.mock.calls[index]?.[1] === MINUTE)
        .filter(({ value }) => !stopped.mock.calls.some(([timer]) => timer === value));
    const lock = await open();
    await untilClosed();
    expect(timers()).toHaveLength(0);
    await lock.acquire(lockRequest('job', LONG));
    expect(timers()).toHaveLength(1);
  });

  it('run a purge that is due before they close', async () => {
    const lock = await open();
    await (await lock.acquire(lockRequest('old'))).release();
    await untilClosed();
    await query(scene.url, 'UPDATE distributed_lock_lease SET token = 1');
    const now = performance.now.bind(performance);
    jest.spyOn(performance, 'now').mockImplementation(() => now() + MINUTE);
    await (await lock.acquire(lockRequest('new'))).release();
    await untilClosed();
    expect(await query(scene.url, 'SELECT name FROM distributed_lock_lease')).toEqual([{ name: 'new' }]);
  });
});
