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
 * What the scripts send, besides their messages.
 *
 * The trial leaves out commands that locks work without. Without INFO, the library warns only with `afterRestart: 'always'`. Without
 * GETRANGE, SETRANGE, PTTL, PUBSUB or CLIENT, locks with many holders are slower, as is the cleanup after a broken connection.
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

/** Only a command that is sent again needs it, so locks work without it until a connection breaks. */
const RARELY_NEEDED = 'ZSCORE';

export interface PreflightSettings {
  /** Keys that no lock uses: on a Cluster one of this node, else keys from all over the range of slots. */
  readonly keys: readonly string[];
  /** The inbox of this process, where one serves all locks. */
  readonly inbox: string | undefined;
  readonly replicas: number;
}

export interface PreflightResult {
  /** Whether hand-offs use sharded channels. */
  readonly sharded: boolean;
  /** What no lock works without, so the startup fails: an essential command or channel, or WAIT with `replicas`. */
  readonly missing: readonly string[];
  /**
   * What may be missing, so the startup only warns. An ACL that names each resource refuses the keys of the trial, and on a Cluster its
   * channel, but those of no lock.
   */
  readonly doubts: readonly string[];
}

/** The two sockets of a connection, which are one under RESP3. */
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
  // A node that redirects the key would redirect its channel, too.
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
  // Behind one endpoint with several shards, a script reaches the sharded channels of its own shard only.
  // So the lock falls back to ordinary Pub/Sub, and warns if that loses messages too.
  // Locks are still exclusive then, but a waiter can take up to one `ttl` to get a released lock. The shards of Redis Enterprise need no
  // setup.
  if (!handOff.isLost || settings.inbox === undefined) return { sharded, missing, doubts };
  const plain = sharded ? await tryHandOff(sockets, false, keys, channel) : handOff;
  const isBetter = !plain.isLost && !plain.isChannelRefused && plain.refused.length === 0;
  if (!isBetter) doubts.push('to deliver the messages of scripts (PUBLISH)');
  return { sharded: sharded && !isBetter, missing, doubts };
}

interface HandOff {
  readonly refused: readonly string[];
  readonly isChannelRefused: boolean;
  /** Whether a message that was allowed found no listener. */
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
