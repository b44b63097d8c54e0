import { Redis } from 'ioredis';
import { TcpProxy } from '../../support/tcp-proxy';
import { startRedis, type RedisServer } from '../../support/servers/redis-server';
import { SCRIPTS } from '../../../libs/lock/src/stores/redis/core/scripts/scripts.generated';
import { stateKey } from '../../../libs/lock/src/stores/redis/lock-route';
import { LocalClock } from '../../../libs/lock/src/stores/redis/local-clock';
import type { ScriptName } from '../../../libs/lock/src/stores/redis/lock-route.types';
import { Connection } from '../../../libs/lock/src/stores/redis/connection/connection';
import { queryServer } from '../../../libs/lock/src/stores/redis/connection/server-info';

const STATE = stateKey('lock:', 'stock:1');
const KEYS = [STATE, `${STATE}:queue`];
const PROCESS = 'A'.repeat(32);

describe('a connection to a server', () => {
  let server: RedisServer;
  let connection: Connection | undefined;

  beforeAll(async () => (server = await startRedis()));

  afterEach(() => connection?.end(new Error('the test is over')));

  afterAll(() => server.stop());

  async function open(port = server.port): Promise<Connection> {
    const socket = new Redis(port, server.host, { retryStrategy: () => null });
    socket.on('error', () => undefined);
    const owner = { ended: () => undefined, suspected: () => undefined };
    connection = new Connection(await queryServer(socket), socket, socket, new LocalClock(), owner, 0);
    return connection;
  }

  function run(to: Connection, script: ScriptName, args: readonly string[] = []): Promise<unknown> {
    return new Promise((resolve) => to.run(script, KEYS, args, false, resolve));
  }

  it('answers everything when a reply comes in one packet with the error that ends it', async () => {
    const admin = new Redis(server.url);
    const opened = await open();
    const sync = [`${PROCESS}W1:1:1000:1:0`, 'Slock:inbox:'];
    await Promise.all([run(opened, 'sync', sync), run(opened, 'inspect')]);
    await admin.call('REPLICAOF', '127.0.0.1', '1');
    try {
      // Both are answered at once when the pause is over.
      await admin.client('PAUSE', 300, 'ALL');
      const [refused, inspected] = await Promise.all([run(opened, 'sync', sync), run(opened, 'inspect')]);
      expect(refused).toBeInstanceOf(Error);
      expect(inspected).toMatch(/^I/);
      expect(opened.isOpen).toBe(false);
    } finally {
      await admin.call('REPLICAOF', 'NO', 'ONE');
      admin.disconnect();
    }
  });

  it('ends when its server has become a replica, as Redis 6 reports it', async () => {
    const error =
      "ERR Error running script (call to f_1): @user_script:83: @user_script: 83: -READONLY You can't write against a read only replica.";
    const scripts: { inspect: { source: string } } = SCRIPTS;
    const source = `return redis.error_reply("${error}")`;
    const script = jest.replaceProperty(scripts, 'inspect', { ...SCRIPTS.inspect, source });
    const opened = await open();
    const reply = await run(opened, 'inspect');
    script.restore();
    expect(reply).toMatchObject({ message: error });
    expect(opened.isOpen).toBe(false);
  });

  it('counts replicas once for all grants that came meanwhile', async () => {
    const opened = await open();
    const count = (): Promise<unknown> => new Promise((resolve) => opened.countReplicas(1, resolve));
    const counts = [count(), count()];
    await new Promise(setImmediate);
    counts.push(count(), count());
    expect(await Promise.all(counts)).toEqual([0, 0, 0, 0]);
    expect(await server.ask('INFO', 'commandstats')).toContain('cmdstat_wait:calls=2,');
  });

  it('ends when a subscription is not answered', async () => {
    const proxy = await TcpProxy.open(server);
    const opened = await open(proxy.port);
    await run(opened, 'inspect');
    proxy.fallSilent();
    const reply = await new Promise((resolve) => opened.subscribe('inbox', false, resolve));
    expect(reply).toBeInstanceOf(Error);
    expect(opened.isOpen).toBe(false);
    await proxy.close();
  });
});
