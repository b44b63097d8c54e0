/**
 * Recognizes Nest's event handlers by their decorators' metadata, because the packages that define those decorators may not be installed.
 *
 * A method counts as an event handler if a failure to get the lock loses its event: no caller gets the error, and nothing delivers the
 * event again. So `@MessagePattern` and `@SubscribeMessage` don't count, because their client gets the error. A queue's processor doesn't
 * count either: see `bullmq-processors.ts`.
 */
import { LockError } from '../../../contracts/lock-error.js';
import { printable } from '../../../contracts/keys/lock-key.js';
import { Logger } from '../../../utils/logger.js';
import { loggedErrors } from './dropped-event-log.js';
import type { EventSource } from '../../call/call-spec.js';

/** The metadata keys of `@nestjs/microservices`, and its values for `PatternHandler.EVENT` and `Transport.KAFKA`. */
const PATTERN_TYPE = 'microservices:handler_type';
const EVENT_PATTERN = 2;
const TRANSPORT = 'microservices:transport';
const KAFKA = 6;

/** The metadata key of `@OnEvent` from `@nestjs/event-emitter`. Its value is one listener, or a list of listeners. */
const LISTENERS = 'EVENT_LISTENER_METADATA';

/**
 * The metadata key of `@EventsHandler` from `@nestjs/cqrs`. It is set on the class, whose method `handle` gets the events.
 *
 * The handlers of commands and queries don't count, because a caller that awaits them gets the error.
 */
const CQRS_HANDLER = '__eventsHandler__';

/**
 * The metadata keys of `@OnWorkerEvent` and `@OnQueueEvent` from `@nestjs/bullmq`, and of `@OnQueueCompleted` and similar decorators from
 * `@nestjs/bull`.
 */
const QUEUE_EVENTS = [
  'bullmq:worker_events_metadata',
  'bullmq:queue_events_metadata',
  'bull:module_on_queue_event',
];

/** The metadata key of `@WebSocketGateway` from `@nestjs/websockets`. It is set on the class, whose hooks Nest finds by their names. */
const GATEWAY = 'websockets:is_gateway';
const GATEWAY_HOOKS: readonly unknown[] = ['handleConnection', 'handleDisconnect'];

/** The WebSocket close code for a client whose `handleConnection` got no lock. */
const TRY_AGAIN_LATER = 1013;

/**
 * The metadata key of `@Cron`, `@Interval` and `@Timeout` from `@nestjs/schedule`. A scheduled method never counts as an event handler,
 * because jobs have their own rules, and the scheduler's later calls would pile up during a long wait.
 */
const SCHEDULE = 'SCHEDULER_TYPE';

interface Listener {
  readonly options?: { readonly suppressErrors?: boolean };
}

/**
 * Detects whether a method is an event handler, and returns where its events come from. Returns undefined for any other method, even one
 * with a long `waitTime`. Only event handlers get a memory limit for their waits, retries after an error of the store, and more time at
 * shutdown.
 *
 * The method is read from the prototype, as Nest does, so that the metadata of all decorators is there.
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

/**
 * Returns a function that applies {@link eventSourceOf} to each call of a method. The metadata is read at the first call, because the
 * decorators above `@DistributedLock` have not run yet when the lock decorator runs.
 */
export function eventSourceDetectorOf(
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

/**
 * Recognizes a `KafkaContext` by its methods, because a bundler may rename classes. A Kafka handler must not wait like other event
 * handlers: Kafka delivers a failed event again, and drops a consumer that sends no heartbeat.
 */
function isKafkaContext(argument: unknown): boolean {
  const context = argument as { readonly getTopic?: unknown; readonly getConsumer?: unknown } | null;
  return typeof context?.getTopic === 'function' && typeof context.getConsumer === 'function';
}

/**
 * Runs the locked call of an event handler, and logs each failure that the lock has caused, including a bad key or a lost lock.
 *
 * @param client - the socket of a gateway's `handleConnection`. It is disconnected if the method never ran, because that method may be what
 *   checks the client's rights.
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
      // The client is disconnected later, so that the gateway's exception filters can still send it the error. `@nestjs/websockets` 12.6
      // passes the error of a hook to those filters, and version 11 doesn't.
      if (!hasBegun && client) setImmediate(disconnect, client);
      if (Object(error) !== error || loggedErrors.has(error) || (hasBegun && !(error instanceof LockError)))
        return;
      loggedErrors.add(error);
      const what = hasBegun ? 'failed with an event' : 'dropped an event';
      new Logger('DistributedLock').error(`${label} ${what}. ${printable(String(error), Infinity)}`);
    },
  );
}

/**
 * Returns a promise that settles like `call`, except that an error which was already logged is no unhandled rejection. BullMQ and older
 * gateways don't catch the errors of their handlers, so the process would crash.
 */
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
