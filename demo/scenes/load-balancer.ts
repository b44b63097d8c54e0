import { Agent, createServer, request, type RequestListener } from 'node:http';
import { once } from 'node:events';
import { pipeline } from 'node:stream';

export interface LoadBalancer {
  readonly url: string;
  stop(): Promise<void>;
}

/** Sends the requests to the servers in turn: the first to the first, the second to the second, and so on. */
export async function startLoadBalancer(servers: readonly string[]): Promise<LoadBalancer> {
  const agent = new Agent({ keepAlive: true });
  let requests = 0;
  const forward: RequestListener = (incoming, response) => {
    const server = servers[requests++ % servers.length];
    if (server === undefined) return void response.writeHead(502).end('No server runs yet.');
    const { method, headers, url: path } = incoming;
    const outgoing = request(server, { agent, method, headers, path }, (answer) => {
      pipeline(answer, response.writeHead(answer.statusCode ?? 502, answer.headers), () => undefined);
    });
    // Only the server's own `100 Continue` lets more buyers connect, so its listen queue can't overflow either.
    outgoing.on('continue', () => response.writeContinue());
    outgoing.on('error', (error) => {
      if (response.headersSent) response.destroy();
      else response.writeHead(502).end(error.message);
    });
    incoming.pipe(outgoing);
  };
  const balancer = createServer(forward).on('checkContinue', forward);
  balancer.listen(0, '127.0.0.1');
  await once(balancer, 'listening');
  const address = balancer.address();
  if (address === null || typeof address === 'string') throw new Error('The load balancer has no port');

  return {
    url: `http://127.0.0.1:${address.port}`,
    stop: async () => {
      balancer.close();
      balancer.closeAllConnections();
      await once(balancer, 'close');
      agent.destroy();
    },
  };
}
