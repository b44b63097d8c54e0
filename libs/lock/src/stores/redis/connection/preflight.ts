/**
 * The first connection to a server tries every command that locks will send. Otherwise a missing ACL permission would show only when calls
 * first contend, in another process, and would look like a busy lock. The trial uses made-up keys, and stores nothing.
 */
import type { Redis } from 'ioredis';
import {
  replyTo,
  refusedBy,
  refusedIn,
  tryCommands,
  type ScriptCommand,
} from '../../redis-server/rejected-commands.js';

/**
 * The Redis commands that the Lua scripts need, apart from publishing. The first connection to a server tests that each is allowed.
 *
 * Optional commands are not tested, because locks work without them:
 * - INFO. If it is forbidden, the library warns only with the option `afterRestart: 'always'`.
 * - GETRANGE, SETRANGE, PTTL, PUBSUB and CLIENT. They only speed up locks with many holders, and the cleanup after a broken connection.
 */
const COMMANDS: readonly ScriptCommand[] = [
  'TIME',
  'GET',
  'SET',
  'PEXPIRE',
  'ZADD',
  'ZPOPMIN',
  'ZRANGE',
  'ZREM',
  'ZSCORE',
];

/**
 * The one command that Redis may forbid without failing the startup, which then only warns. The Lua scripts use it only when a lock request
 * is resent after a broken connection.
 */
const RARELY_NEEDED = 'ZSCORE';

export interface PreflightSettings {
  /**
   * The made-up keys on which the commands are tested. On a Cluster, it is one key of this node. Otherwise the keys are spread over the
   * hash slots, because a proxy may have several shards behind it.
   */
  readonly keys: readonly string[];
  /** The Pub/Sub channel on which this process is told that it got a lock. Undefined on a Cluster, where each lock has its own channel. */
  readonly inbox: string | undefined;
  readonly replicas: number;
}

export interface PreflightResult {
  /** Whether the messages that give a lock to a waiter use sharded Pub/Sub (SPUBLISH) instead of ordinary Pub/Sub. */
  readonly sharded: boolean;
  /**
   * The things that locks can't work without, but that Redis forbids: an essential command or channel, or WAIT if the option `replicas` is
   * set. Any item here fails the startup.
   */
  readonly missing: readonly string[];
  /**
   * The things that Redis has forbidden in the test, but that locks may not need. The startup only warns about them. For example, an ACL
   * that allows exactly the application's lock keys rejects the made-up test keys, and on a Cluster the test channel.
   */
  readonly doubts: readonly string[];
}

/** The sockets of a connection for commands and for Pub/Sub messages. Under the protocol RESP3, both are the same socket. */
export interface Sockets {
  readonly commands: Redis;
  readonly inbox: Redis;
}

/** Tries the commands and channels that locks need, and reports what the server forbids. It leaves no subscription behind. */
export async function runPreflight(
  sockets: Sockets,
  sharded: boolean,
  settings: PreflightSettings,
): Promise<PreflightResult> {
  const { commands } = sockets;
  const [key] = settings.keys;
  const [replies, waited] = await Promise.all([
    tryCommands(commands, key === undefined ? ['TIME'] : COMMANDS, key),
    settings.replicas > 0 && replyTo(commands.wait(0, 1)),
  ]);
  const refused = refusedIn(replies, 'command');
  const missing = refused.filter((command) => command !== RARELY_NEEDED);
  const doubts: string[] = refused.filter((command) => command === RARELY_NEEDED);
  if (refusedBy(waited) !== undefined) missing.push('WAIT (for the option replicas)');
  const isKeyRefused = refusedIn(replies, 'key').length > 0;
  if (isKeyRefused) doubts.push(`the keys ${key?.replace(/\{[^{]*$/, '*')}`);
  // The Pub/Sub test below uses the test keys only if the test of EVAL has succeeded with them. If EVAL has failed, the key may belong to
  // another Cluster node, and then its channel can't be tested on this node either.
  const keys = replies.get('EVAL') === 0 ? settings.keys : [];
  const channel = settings.inbox ?? (keys.length > 0 ? `${key}:inbox:trial` : undefined);
  if (channel === undefined) return { sharded, missing, doubts };

  const handOff = await tryHandOff(sockets, sharded, keys, channel);
  missing.push(...handOff.refused);
  if (handOff.isChannelRefused) {
    (settings.inbox === undefined ? doubts : missing).push(
      `the channels ${channel.replace(/(\{[^{]*|[^:]*)$/, '*')}`,
    );
  }
  // The next lines fall back to ordinary Pub/Sub if the test message got lost in sharded Pub/Sub. That happens when one address hides
  // several shards, as with Redis Enterprise, because a script reaches only the channels of its own shard.
  //
  // If ordinary Pub/Sub loses the message too, the startup warns. Locks are still exclusive then, but a waiter can take up to one `ttl` to
  // notice a release.
  if (!handOff.isLost || settings.inbox === undefined) return { sharded, missing, doubts };
  const plain = sharded ? await tryHandOff(sockets, false, keys, channel) : handOff;
  const isBetter = !plain.isLost && !plain.isChannelRefused && plain.refused.length === 0;
  if (!isBetter) doubts.push('to deliver the messages of scripts (PUBLISH)');
  return { sharded: sharded && !isBetter, missing, doubts };
}

interface HandOff {
  readonly refused: readonly string[];
  readonly isChannelRefused: boolean;
  /** Whether Redis allowed the test message, but didn't deliver it to the subscriber. */
  readonly isLost: boolean;
}

async function tryHandOff(
  { commands, inbox }: Sockets,
  sharded: boolean,
  keys: readonly string[],
  channel: string,
): Promise<HandOff> {
  const [subscribe, publish] = sharded
    ? (['SSUBSCRIBE', 'SPUBLISH'] as const)
    : (['SUBSCRIBE', 'PUBLISH'] as const);
  const subscribed = await replyTo(sharded ? inbox.ssubscribe(channel) : inbox.subscribe(channel));
  const sent = await Promise.all(
    (keys.length > 0 ? keys : [undefined]).map((key) => tryCommands(commands, [publish], key, channel)),
  );
  const isListening = typeof subscribed !== 'string';
  if (isListening) await replyTo(sharded ? inbox.sunsubscribe(channel) : inbox.unsubscribe(channel));
  const published = sent.map((replies) => replies.get(publish));
  const replies = new Map([
    [subscribe, isListening ? 0 : subscribed],
    [publish, published[0] ?? 0],
  ]);
  return {
    refused: refusedIn(replies, 'command'),
    isChannelRefused: refusedIn(replies, 'channel').length > 0,
    isLost: isListening && published.some((reply) => reply === 0 || /slot|non local/i.test(String(reply))),
  };
}
