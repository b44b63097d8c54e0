import { once } from 'node:events';
import { type AddressInfo, connect, createServer } from 'node:net';

/**
 * A free loopback port, reserved for about a minute.
 *
 * Closing a connection from the port's side leaves the port in TIME_WAIT. The system then doesn't pick it for another
 * socket, but a server that names it can bind it, because servers set SO_REUSEADDR.
 */
export async function freePort(): Promise<number> {
  const probe = createServer((socket) => socket.destroy());
  await once(probe.listen(0, '127.0.0.1'), 'listening');
  try {
    const { port } = probe.address() as AddressInfo;
    await once(connect(port, '127.0.0.1').resume(), 'close');
    return port;
  } finally {
    await once(probe.close(), 'close');
  }
}
