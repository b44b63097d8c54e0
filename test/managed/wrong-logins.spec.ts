/** A store that runs and refuses the login is not one to wait for. */
import type { LockStrategyFactory } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { wish } from '../support/masters';
import { startRedis } from '../support/servers/redis-server';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { lockOnce, useStrategies } from './support';

const { start, warnings } = useStrategies();

async function failureOf(factory: LockStrategyFactory): Promise<string> {
  const error = await (await start(factory)).acquire(wish()).catch((thrown: unknown) => thrown);
  expect(error).toMatchObject({ code: 'LOCK_UNAVAILABLE' });
  return (error as Error).message;
}

describeOnDatabases('sqlLock', (bench, isPostgres) => {
  it.each<[string, (url: URL) => unknown]>([
    ['a misspelled database', (url) => (url.pathname += 'x')],
    ['a slash after the database', (url) => (url.pathname += '/')],
    ['a wrong password', (url) => (url.password = 'hunter2')],
    ['a wrong user', (url) => Object.assign(url, { username: 'stranger', password: 'hunter2' })],
    [
      'a missing password',
      (url) => Object.assign(url, { password: '' }, !isPostgres && { username: 'stranger' }),
    ],
  ])('says to check the URL that has %s', async (_, mistype) => {
    bench.needsOwnServer();
    const url = new URL(bench.server.url);
    mistype(url);
    const texts = [await failureOf(sqlLock({ url: url.href })), ...warnings];
    expect(texts).toEqual(Array(2).fill(expect.stringContaining('Check the URL')));
    expect(texts.join()).not.toMatch(/work again|hunter2/);
  });

  // MySQL answers an unknown user with a login method that it picks at random, and that may be switched off.
  it('says to check the URL for each of many unknown users', async () => {
    bench.needsOwnServer();
    const texts: string[] = [];
    for (let user = 0; user < 30; user += 1) {
      const url = Object.assign(new URL(bench.server.url), {
        username: `stranger${user}`,
        password: user % 2 === 0 ? 'hunter2' : '',
      });
      texts.push(await failureOf(sqlLock({ url: url.href })));
    }
    expect(texts.filter((text) => !text.includes('Check the URL'))).toEqual([]);
  });

  it('says to wait for a server that is down, and doubts only an address that has never worked', async () => {
    const strategy = await start(sqlLock({ url: bench.server.url }));
    await lockOnce(strategy);
    await bench.server.kill();
    try {
      await expect(strategy.acquire(wish())).rejects.toThrow(/Calls work again when [\w ]+ does\.$/);
      expect(await failureOf(sqlLock({ url: bench.server.url }))).toMatch(/work again.* check the address/);
    } finally {
      await bench.server.restart();
    }
  });
});

it('tells the user of quorumLock to check a wrong password, and to wait for nodes that are down', async () => {
  const servers = await Promise.all([0, 1, 2].map(() => startRedis({ args: ['--requirepass', 'right'] })));
  const nodes = servers.map(({ url }) => url);
  const failureWith = (password: string) =>
    failureOf(quorumLock({ nodes, options: { password }, nodeTimeout: '5s' }));
  const refused = await failureWith('hunter2');
  await Promise.all(servers.map((server) => server.stop()));
  expect(refused).toContain('Check user and password');
  expect(refused).not.toMatch(/work again|hunter2/);
  expect(await failureWith('right')).toContain('Calls work again when a majority answers.');
});
