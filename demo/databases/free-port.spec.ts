import { once } from 'node:events';
import { connect, createServer } from 'node:net';
import { freePort } from './free-port';

describe('a free port', () => {
  it('is not given out again before its server has started', async () => {
    // Linux picks among about 7,000 ports at random, so 500 unreserved ones have about 17 repeats.
    const ports = new Set();
    for (let count = 0; count < 500; count++) ports.add(await freePort());
    expect(ports.size).toBe(500);
  });

  it('refuses connections until a server listens on it', async () => {
    const port = await freePort();
    const reply = () => once(connect(port, '127.0.0.1').setEncoding('utf8'), 'data');
    await expect(reply()).rejects.toMatchObject({ code: 'ECONNREFUSED' });

    const server = createServer((socket) => socket.end('hello'));
    await once(server.listen(port, '127.0.0.1'), 'listening');
    try {
      await expect(reply()).resolves.toEqual(['hello']);
    } finally {
      server.close();
    }
  });
});
