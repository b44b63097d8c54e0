import { execFile } from 'node:child_process';
import { once } from 'node:events';
import { createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { promisify } from 'node:util';

it.each([
  ['why they failed', 502, 'Bad Gateway', 'failed with Error: the answer 502 is no JSON'],
  ['that the shop is sold out', 409, '{"error":"Sold Out"}', 'The shop is sold out'],
])('sends the buyers to PORT, and says %s', async (_what, status, body, line) => {
  const server = createServer((_, response) => response.writeHead(status).end(body));
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const env = { ...process.env, PORT: String((server.address() as AddressInfo).port) };
  const { stdout } = await promisify(execFile)('npm', ['run', '-s', 'buyers'], { env }).finally(() =>
    server.close(),
  );
  expect(stdout).toContain(line);
});
