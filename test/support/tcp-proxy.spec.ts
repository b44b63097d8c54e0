import { execFileSync } from 'node:child_process';
import { sharedRedis, type SharedServer } from './servers/shared-server';
import { TcpProxy } from './tcp-proxy';

let redis: SharedServer;
let proxy: TcpProxy;

beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

beforeEach(async () => {
  const { hostname, port } = new URL(redis.url);
  proxy = await TcpProxy.open({ host: hostname, port: Number(port) });
});
afterEach(() => proxy.close());

/** Sends a PING from another process, and blocks this one until the response or the end of the connection. */
function pingWhileBlocked(): string {
  const program = `
    const socket = require('node:net').connect(${proxy.port}, '127.0.0.1').on('error', () => undefined);
    socket.once('data', (data) => (process.stdout.write(data), socket.destroy())).write('PING\\r\\n');`;
  return execFileSync(process.execPath, ['-e', program], { encoding: 'utf8', timeout: 60_000 });
}

it('passes data on while the event loop of the test is blocked', () => {
  expect([pingWhileBlocked(), proxy.opened]).toEqual(['+PONG\r\n', 1]);
});

it('has obeyed a command when its method returns', () => {
  void proxy.close();
  expect([pingWhileBlocked(), proxy.opened]).toEqual(['', 0]);
});
