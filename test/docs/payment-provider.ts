import { once } from 'node:events';
import { createServer, type IncomingMessage, type ServerResponse } from 'node:http';
import type { AddressInfo } from 'node:net';
import { json } from 'node:stream/consumers';

/** A payment provider on a loopback port. It decides once for each idempotency key, and counts the money that has left. */
export class PaymentProvider {
  paidCents = 0;
  requests = 0;
  /** The result for a key that it hasn't seen. */
  decision: 'paid' | 'declined' = 'paid';
  /** Runs once, after the next request is decided and before its response. It may end or destroy the response itself. */
  beforeNextResponse?: (response: ServerResponse) => unknown;

  private readonly results = new Map<unknown, string>();
  private readonly server = createServer((request, response) => void this.respond(request, response));

  async listen(): Promise<string> {
    await once(this.server.listen(0, '127.0.0.1'), 'listening');
    return `http://127.0.0.1:${(this.server.address() as AddressInfo).port}`;
  }

  forgetKeys(): void {
    this.results.clear();
  }

  close(): void {
    this.server.close().closeAllConnections();
  }

  private async respond(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const { cents } = (await json(request)) as { cents: number };
    const key = request.headers['idempotency-key'] ?? Symbol('no key');
    this.requests += 1;
    if (!this.results.has(key)) {
      this.results.set(key, this.decision);
      if (this.decision === 'paid') this.paidCents += cents;
    }
    const status = this.results.get(key);
    const hook = this.beforeNextResponse;
    this.beforeNextResponse = undefined;
    await hook?.(response);
    if (response.writableEnded || response.destroyed) return;
    response.writeHead(status === 'paid' ? 201 : 402).end(JSON.stringify({ status }));
  }
}
