/**
 * All that the library knows of Nest's handlers of events: the metadata of packages that may not be installed.
 *
 * A handler counts if a refused lock loses its event: no caller gets the error, and nothing delivers the event again. So these
 * don't: `@MessagePattern` and `@SubscribeMessage`, whose client gets the error, and the processor of a queue, which `bullmq-processors.ts` serves.
 */
import { LockError } from '../../../contracts/lock-error.js';
import { printable } from '../../../contracts/keys/lock-key.js';
import { Logger } from '../../../utils/logger.js';
import { loggedErrors } from './drop-log.js';
import type { EventSource } from '../../call/call-spec.js';

/** Of `@nestjs/microservices`, with `PatternHandler.EVENT` and `Transport.KAFKA`. */
const PATTERN_TYPE = 'microservices:handler_type';
const EVENT_PATTERN = 2;
const TRANSPORT = 'microservices:transport';
const KAFKA = 6;

/** `@OnEvent` of `@nestjs/event-emitter`: one listener, or a list of them. */
const LISTENERS = 'EVENT_LISTENER_METADATA';

/**
 * `@EventsHandler` of `@nestjs/cqrs`. It stands on the class, whose method `handle` gets the events.
 *
 * The handlers of commands and queries don't count, because a caller that awaits them gets the error.
 */
const CQRS_HANDLER = '__eventsHandler__';

/** `@OnWorkerEvent` and `@OnQueueEvent` of `@nestjs/bullmq`, and `@OnQueueCompleted` and its like of `@nestjs/bull`. */
const QUEUE_EVENTS = [
  'bullmq:worker_events_metadata',
  'bullmq:queue_events_metadata',
  'bull:module_on_queue_event',
];

/** `@WebSocketGateway` of `@nestjs/websockets`. It stands on the class, whose hooks Nest finds by their names. */
const GATEWAY = 'websockets:is_gateway';
const GATEWAY_HOOKS: readonly unknown[] = ['handleConnection', 'handleDisconnect'];

/** The close code of a WebSocket. */
const TRY_AGAIN_LATER = 1013;

/** `@Cron`, `@Interval` and `@Timeout` of `@nestjs/schedule`. A job has its own rules, and ticks would pile up in a long wait. */
const SCHEDULE = 'SCHEDULER_TYPE';

interface Listener {
  readonly options?: { readonly suppressErrors?: boolean };
}

/**
 * Undefined unless a method of a class handles events. It reads the method that Nest finds there, with all its decorators.
 *
 * Other methods are ordinary calls, even with a long `waitTime`. Their waiters have no memory limit, fail if the store returns an error,
 * and give up sooner at a shut-down.
 */
export function eventSourceOf(prototype: object, propertyKey: string | symbol): EventSource | undefined {
  const method: unknown = Reflect.get(prototype, propertyKey);
  if (typeof method !== 'function') return undefined;
  const read = (name: string): unknown => Reflect.getMetadata(name, method);
  if (read(SCHEDULE) !== undefined) return undefined;
  if (read(PATTERN_TYPE) === EVENT_PATTERN && read(TRANSPORT) !== KAFKA) return 'broker';
  if (GATEWAY_HOOKS.includes(propertyKey) && Reflect.hasMetadata(GATEWAY, prototype.constructor))
    return 'gateway';
  if (QUEUE_EVENTS.some((name) => read(name) !== undefined)) return 'queue';
  const listeners = [read(LISTENERS) ?? []].flat() as readonly Listener[];
  const isHandler =
    listeners.some(({ options }) => options?.suppressErrors ?? true) ||
    (propertyKey === 'handle' && Reflect.hasMetadata(CQRS_HANDLER, prototype.constructor));
  return isHandler ? 'process' : undefined;
}

/** The same for a call of a method. It looks at the first call, because decorators above the lock come later. */
export function eventTestOf(
  propertyKey: string | symbol,
): (self: object, args: readonly unknown[]) => EventSource | undefined {
  const byPrototype = new WeakMap<object, EventSource | false>();
  return (self, args) => {
    const prototype = (Object.getPrototypeOf(self) as object | null) ?? self;
    const source = byPrototype.getOrInsertComputed(
      prototype,
      () => eventSourceOf(prototype, propertyKey) ?? false,
    );
    return source === false || args.some(isKafkaContext) ? undefined : source;
  };
}

/** Kafka delivers a failed event again, and drops a consumer that sends no heartbeat. By methods, because a bundler may rename classes. */
function isKafkaContext(argument: unknown): boolean {
  const context = argument as { readonly getTopic?: unknown; readonly getConsumer?: unknown } | null;
  return typeof context?.getTopic === 'function' && typeof context.getConsumer === 'function';
}

/**
 * Makes the call of a handler, and logs each failure that the lock has caused, also a bad key or a lost lock.
 *
 * @param client - of a gateway's `handleConnection`, which may be what checks the client's rights
 * @param call - calls `onBegin` before the method runs
 */
export function handleEvent(
  label: string,
  client: unknown,
  call: (onBegin: () => void) => Promise<unknown>,
): Promise<unknown> {
  let hasBegun = false;
  return withoutCrash(
    call(() => (hasBegun = true)),
    (error) => {
      // Later, so that the gateway's exception filters can still tell the client. `@nestjs/websockets` 12.6 passes the error of a hook
      // to those filters, and version 11 doesn't.
      if (!hasBegun && client) setImmediate(disconnect, client);
      if (Object(error) !== error || loggedErrors.has(error) || (hasBegun && !(error instanceof LockError)))
        return;
      loggedErrors.add(error);
      const what = hasBegun ? 'failed with an event' : 'dropped an event';
      new Logger('DistributedLock').error(`${label} ${what}. ${printable(String(error), Infinity)}`);
    },
  );
}

/** Settles like the call. But a logged error is no unhandled rejection, because BullMQ and older gateways catch nothing. */
export function withoutCrash(call: Promise<unknown>, onError?: (error: Error) => void): Promise<unknown> {
  const result: Promise<unknown> = call.catch((error: Error) => {
    onError?.(error);
    if (loggedErrors.has(error)) result.catch(() => undefined);
    throw error;
  });
  return result;
}

/** A socket of Socket.IO has `disconnect`, and a socket of `ws` has `close`. */
function disconnect(client: { disconnect?(): void; close?(code: number): void }): void {
  if (client.disconnect === undefined) client.close?.(TRY_AGAIN_LATER);
  else client.disconnect();
}
