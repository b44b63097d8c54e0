import type { ServerResponse } from 'node:http';
import type { ExecutionContext } from '@nestjs/common';

/** A response of Express, or a reply of Fastify. */
export interface HttpResponse {
  /** Node's response, where Fastify has it. */
  readonly raw?: ServerResponse;
  /** Missing in the middleware of Fastify, which gets Node's response. */
  status?(code: number): { send(body: unknown): unknown };
}

/** The HTTP request of a handler and where its answer goes; neither for gateways and messages. */
export interface HttpExchange {
  readonly request?: object | undefined;
  readonly response?: HttpResponse | undefined;
}

/** The GraphQL context of Nest's drivers. Subscriptions over a socket may have none of these. */
interface GraphqlContext {
  readonly req?: object & { readonly res?: HttpResponse };
  /** Set by mercurius, or by the application's own `context`. */
  readonly reply?: HttpResponse;
  readonly res?: HttpResponse;
}

export function exchangeOf(context: ExecutionContext): HttpExchange {
  // GraphQL's own type of context is not in Nest's list of types.
  switch (context.getType<string>()) {
    case 'http': {
      const http = context.switchToHttp();
      return { request: http.getRequest<object>(), response: http.getResponse<HttpResponse>() };
    }
    case 'graphql': {
      const { req, res, reply } = context.getArgByIndex<GraphqlContext | undefined>(2) ?? {};
      const response = res ?? reply ?? req?.res;
      // For subscriptions mercurius has another object in `reply`.
      return { request: req, response: response && 'once' in nodeResponse(response) ? response : undefined };
    }
    default:
      return {};
  }
}

/** Node's response, below Express or Fastify. */
export function nodeResponse(response: HttpResponse): ServerResponse {
  return response.raw ?? (response as unknown as ServerResponse);
}

/**
 * Calls back when the client hangs up, or at once if it has hung up already.
 *
 * When the response closes, it checks whether an answer was given. The request is no help: it emits `close` as soon as its body
 * was read (nodejs/node#38924).
 *
 * @returns stops listening.
 */
export function onHangUp(response: HttpResponse, hungUp: () => void): () => void {
  const raw = nodeResponse(response);
  return onClose(raw, () => {
    if (!raw.writableEnded) hungUp();
  });
}

/** Resolves when the response is sent or the client is gone. */
export async function closed(response: HttpResponse): Promise<void> {
  const raw = nodeResponse(response);
  let stopListening: (() => void) | undefined;
  await new Promise<void>((resolve) => {
    stopListening = onClose(raw, resolve);
    // Some adapters for serverless functions never close a response. Node closes it right after this event.
    raw.once('finish', resolve);
  });
  stopListening?.();
}

/** A response, or the connection below it. */
interface Closable {
  readonly destroyed?: boolean;
  readonly closed?: boolean;
  once(event: 'close', listener: () => void): unknown;
}

/**
 * Calls back when the response or its connection closes, or at once if one of them has closed already. The response alone is
 * not enough: a pipelined response may never close, and an HTTP/2 response has no property that says it is closed.
 */
function onClose(raw: ServerResponse, callback: () => void): () => void {
  const { req }: { readonly req?: { readonly socket?: Closable } } = raw;
  const connection = req?.socket;
  // Adapters for serverless functions have a plain object as their socket.
  const sources: Closable[] = typeof connection?.once === 'function' ? [raw, connection] : [raw];
  if (sources.some(({ destroyed, closed }) => destroyed || closed)) {
    callback();
    return () => undefined;
  }
  const lists = sources.map((source) => CALLBACKS.get(source) ?? listen(source));
  for (const callbacks of lists) callbacks.add(callback);
  return () => {
    for (const callbacks of lists) callbacks.delete(callback);
  };
}

/**
 * Callbacks for the end of a response or connection. One listener calls them all, because Node warns of a leak from eleven
 * listeners on. A GraphQL operation may have many fields that wait, and a connection many requests.
 */
const CALLBACKS = new WeakMap<Closable, Set<() => void>>();

function listen(source: Closable): Set<() => void> {
  const callbacks = new Set<() => void>();
  CALLBACKS.set(source, callbacks);
  source.once('close', () => callbacks.forEach((callback) => callback()));
  return callbacks;
}
