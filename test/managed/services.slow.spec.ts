import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { request } from '../support/redis-locks';
import { imitateDragonfly, imitateShardedEndpoint } from '../support/servers/redis-imitations';
import { startRedis } from '../support/servers/redis-server';
import { startTlsRedis, type TlsRedisServer } from '../support/servers/tls-redis';
import { command, handOff, lockOnce, useStrategies } from './support';

const { start, warnings } = useStrategies();

describe('an imitated service', () => {
  it('stays on RESP3 where a bare HELLO switches to RESP2', async () => {
    const server = await startRedis();
    const endpoint = await imitateDragonfly(server);
    try {
      const lock = redisLock({ url: endpoint.url });
      await handOff(await start(lock), await start(lock));
      const clients = await server.ask('CLIENT', 'LIST');
      expect(clients.match(/(?<=name=nestjs-distributed-lock .*)resp=\d/g)).toEqual(['resp=3', 'resp=3']);
    } finally {
      await endpoint.close();
    }
  });

  it('hands off the locks of all shards behind one endpoint', async () => {
    const endpoint = await imitateShardedEndpoint([await startRedis(), await startRedis()]);
    try {
      const lock = redisLock({ url: endpoint.url });
      const [a, b] = [await start(lock), await start(lock)];
      // Their slots are in each quarter of the range.
      for (const key of ['0', '1', '2', '3']) await handOff(a, b, key);
      expect(warnings).toEqual([]);
    } finally {
      await endpoint.close();
    }
  });
});

describe('self-signed TLS', () => {
  let servers: TlsRedisServer[];
  let server: TlsRedisServer;

  beforeAll(async () => {
    servers = await Promise.all([0, 1, 2].map(() => startTlsRedis()));
    [server] = servers as [TlsRedisServer];
  });
  afterAll(() => Promise.all(servers.map((each) => each.stop())));

  it('names the option for the certificate', async () => {
    const strategy = await start(redisLock({ url: server.url }));
    await expect(strategy.acquire(request({ waitTime: 0 }))).rejects.toThrow(/self.signed.*tls: \{ ca \}/);
  });

  it('works with a URL and options', async () => {
    const trusting = redisLock({
      url: server.url.toUpperCase(),
      options: { tls: { ca: server.certificate } },
    });
    const careless = redisLock({ url: server.url, options: { tls: { rejectUnauthorized: false } } });
    await handOff(await start(trusting), await start(careless));
  });

  it('works with the command, which names its flag', async () => {
    const inspect = (...flags: string[]) =>
      command(['inspect', 'a', '--timeout', '1m', '--url', server.url, ...flags]);
    const refused = await inspect();
    expect([refused.code, refused.said]).toEqual([3, expect.stringContaining('--cacert FILE')]);
    const client = ['--cert', server.certificateFile, '--key', server.keyFile];
    expect(await inspect('--cacert', server.certificateFile, ...client)).toMatchObject({ code: 1, said: '' });
    expect(await inspect('--insecure')).toMatchObject({ code: 1, said: '' });
    expect(await inspect('--cacert', servers[1]?.certificateFile ?? '')).toMatchObject({ code: 3 });
    expect(await inspect('--cacert', 'missing.pem')).toMatchObject({ code: 2 });
  });

  it('works for the nodes of a quorum', async () => {
    const options = { tls: { ca: servers.map(({ certificate }) => certificate) } };
    await lockOnce(await start(quorumLock({ nodes: servers.map(({ url }) => url).join(), options })), 'all');
    await lockOnce(await start(quorumLock({ nodes: servers.map(({ url }) => ({ url, options })) })), 'each');
  });
});
