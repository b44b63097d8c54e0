import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { promisify } from 'node:util';

it('sends the buyers to PORT, and says why they failed', async () => {
  const server = createServer((_, response) => response.writeHead(502).end('Bad Gateway'));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const env = { ...process.env, PORT: String((server.address() as AddressInfo).port) };
  const { stdout } = await promisify(execFile)('npm', ['run', '-s', 'buyers'], { env }).finally(() =>
    server.close(),
  );
  expect(stdout).toContain('failed with Error: the answer 502 is no JSON');
});
