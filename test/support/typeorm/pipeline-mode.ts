/** Helpers for tests with `pg`'s option `pipeline: true`. */
import type { Socket } from 'node:net';
import { setImmediate } from 'node:timers/promises';
import { Client } from 'pg';

/** Marks the address of a server, so that `openDataSource` sets the option. The mark survives proxies, and reaches other processes. */
export function withPipeline<Server extends { readonly url: string }>(
  start: () => Promise<Server>,
): () => Promise<Server> {
  return async () => {
    const server = await start();
    const url = new URL(server.url);
    url.searchParams.set('pipeline', 'true');
    return Object.defineProperty(server, 'url', { value: url.href });
  };
}

type Query = (text: unknown, ...more: unknown[]) => unknown;

/** Lets `wrapper` see each query of all `pg` clients, as a tracer does, until the returned function is called. */
export function wrapQueries(
  wrapper: (text: string, send: (text?: string) => unknown, socket: Socket) => unknown,
): () => void {
  const query = Reflect.get(Client.prototype, 'query') as Query;
  Reflect.set(Client.prototype, 'query', function (this: Client, config: unknown, ...more: unknown[]) {
    const text = typeof config === 'string' ? config : (config as { readonly text: string }).text;
    const send = (other?: string): unknown => query.call(this, other ?? config, ...more);
    return wrapper(text, send, this.connection.stream as Socket);
  });
  return () => void Reflect.set(Client.prototype, 'query', query);
}

/**
 * Counts how often `work` waits for PostgreSQL. Responses are held back until no query has been sent for some turns of the event loop, so
 * the count doesn't depend on the machine.
 */
export async function countRoundTrips(work: () => Promise<unknown>): Promise<number> {
  let [trips, queries] = [0, 0];
  const paused = new Set<Socket>();
  const resumeIfQuiet = async (own: number): Promise<void> => {
    for (let turn = 0; turn < 20; turn += 1) await setImmediate();
    if (own !== queries) return;
    trips += 1;
    for (const socket of paused) socket.resume();
  };
  const restore = wrapQueries((_text, send, socket) => {
    paused.add(socket.pause());
    void resumeIfQuiet((queries += 1));
    return send();
  });
  await work().finally(restore);
  return trips;
}
