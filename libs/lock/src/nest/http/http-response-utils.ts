/** Finds the HTTP request and response of a handler, and detects when a client hangs up. Hides how Express, Fastify and GraphQL differ. */
import type { ServerResponse } from 'node:http';
import type { ExecutionContext } from '@nestjs/common';

/** A response of Express, or a reply of Fastify. */
export interface HttpResponse {
  /** Node's own response. Only a reply of Fastify has this property. */
  readonly raw?: ServerResponse;
  /** Missing inside a Fastify middleware, which gets Node's own response. */
  status?(code: number): { send(body: unknown): unknown };
}

/** The HTTP request and response of a handler. The handlers of gateways and microservices have neither. */
export interface HttpExchange {
  readonly request?: object | undefined;
  readonly response?: HttpResponse | undefined;
}

/** The context that Nest's GraphQL drivers pass to a resolver. A subscription over a WebSocket may have none of these properties. */
interface GraphqlContext {
  readonly req?: object & { readonly res?: HttpResponse };
  /** Set by mercurius, or by the application's own `context`. */
  readonly reply?: HttpResponse;
  readonly res?: HttpResponse;
}

export function exchangeOf(context: ExecutionContext): HttpExchange {
  // Nest's type `ContextType` doesn't include 'graphql'.
  switch (context.getType<string>()) {
    case 'http': {
      const http = context.switchToHttp();
      return { request: http.getRequest<object>(), response: http.getResponse<HttpResponse>() };
    }
    case 'graphql': {
      const { req, res, reply } = context.getArgByIndex<GraphqlContext | undefined>(2) ?? {};
      const response = res ?? reply ?? req?.res;
      // In a GraphQL subscription, the driver mercurius puts an object into `reply` that is no HTTP response. A real response is recognized
      // by its method `once`.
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
 * A client has hung up if the response closes before it was ended. The request's `close` event is no help, because Node emits that event as
 * soon as the request's body was read (nodejs/node#38924).
 *
 * @returns a function that stops listening.
 */
export function onHangUp(response: HttpResponse, hungUp: () => void): () => void {
  const raw = nodeResponse(response);
  return onClose(raw, () => {
    if (!raw.writableEnded) hungUp();
  });
}

/** Resolves when the response is sent or the client is gone. */
export async function waitForClose(response: HttpResponse): Promise<void> {
  const raw = nodeResponse(response);
  let stopListening: (() => void) | undefined;
  await new Promise<void>((resolve) => {
    stopListening = onClose(raw, resolve);
    // Also resolve on `finish`, because some serverless adapters never emit `close` on a response. Node itself emits `close` right after
    // `finish`.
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
  // Listen to the connection only if it is an event emitter. Adapters for serverless functions have a plain object as their socket.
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
 * The callbacks that wait for a response or connection to close. A GraphQL operation may have many waiting fields, and a connection many
 * requests. Node warns of a leak above ten listeners, so a single listener calls all the callbacks.
 */
const CALLBACKS = new WeakMap<Closable, Set<() => void>>();

function listen(source: Closable): Set<() => void> {
  const callbacks = new Set<() => void>();
  CALLBACKS.set(source, callbacks);
  source.once('close', () => callbacks.forEach((callback) => callback()));
  return callbacks;
}
