/**
 * A Redis may reject what locks need, because of an ACL, a disabled command or its state. This file tests commands harmlessly, recognizes
 * such error replies, and words the advice.
 */
import { hash } from 'node:crypto';
import type { Redis } from 'ioredis';

/**
 * Matches the errors of Redis for a command that an ACL forbids, or that the server doesn't have. The wording differs inside scripts, and
 * between versions of Redis.
 */
const REFUSAL =
  /NOPERM|ACL failure|user executing the script|unknown (redis )?(sub)?command|unsupported command|command.* (not (allowed|available|supported)|disabled)/i;

/**
 * Matches the errors that Redis sends in a temporary state, such as full memory. Their texts can sound as if a command were forbidden, and
 * must not be mistaken for that.
 */
const PASSING = /\b(OOM|MISCONF|READONLY|BUSY)\b/;

/**
 * For each Redis command, the Lua arguments with which the library tests that the command is allowed. None of these calls writes anything,
 * because the test key doesn't exist.
 */
const HARMLESS = {
  TIME: '',
  EXISTS: ', KEYS[1]',
  GET: ', KEYS[1]',
  SET: ", KEYS[1], '', 'XX'",
  DEL: ', KEYS[1]',
  PEXPIRE: ', KEYS[1], 1',
  ZADD: ", KEYS[1], 'XX', 0, ''",
  ZPOPMIN: ', KEYS[1]',
  ZRANGE: ', KEYS[1], 0, 0',
  ZREM: ", KEYS[1], ''",
  ZSCORE: ", KEYS[1], ''",
  PUBLISH: ", ARGV[1], ''",
  SPUBLISH: ", ARGV[1], ''",
} as const;

export type ScriptCommand = keyof typeof HARMLESS;

/** Redis' reply to each command that the library has tested for being allowed, by the command's name: a number, or the text of an error. */
export type Replies = ReadonlyMap<string, number | string>;

/** What the server has forbidden in this error reply: a command, a key or a channel. Undefined for all other errors. */
export function refusedBy(reply: unknown): 'command' | 'key' | 'channel' | undefined {
  const text = reply instanceof Error ? reply.message : reply;
  if (typeof text !== 'string' || !REFUSAL.test(text) || PASSING.test(text)) return undefined;
  const object = /(?:access|publish to) .*?\b(key|channel)/.exec(text)?.[1];
  return (object as 'key' | 'channel' | undefined) ?? 'command';
}

/** Returns advice for a Redis error that won't end by itself, such as a wrong password. Returns undefined for all other errors. */
export function adviceOnRefusal(message: string): string | undefined {
  if (refusedBy(message) !== undefined) {
    return "Redis refuses something that the lock needs. Restart the application to learn what, or read Redis' ACL LOG.";
  }
  if (/WRONGPASS|NOAUTH/.test(message)) {
    return 'Check user and password. If the password is in a URL, write each % of it as %25.';
  }
  if (/running in protected mode/.test(message)) return 'Give Redis a password, and the lock the same one.';
  if (/DB index is out of range/i.test(message)) {
    return 'Redis has no database of this number: check db, or the end of the URL. Most servers have 0 to 15, some only 0.';
  }
  if (/self.signed|unable to (verify|get).* certificate/i.test(message)) {
    return "Give the certificate of the server's authority as options: { tls: { ca } }.";
  }
  if (/\bOOM\b/.test(message)) return 'Free memory in Redis, or raise its maxmemory.';
  if (/max number of clients/.test(message))
    return 'Close other connections to Redis, or raise its maxclients.';
  return undefined;
}

/**
 * The part of an error message that lists why Redis may close a new connection. A server that is full or in protected mode sends its reason
 * first, but ioredis mostly reports only that the connection closed.
 */
export const CUT_OFF_CAUSES =
  'may be down, expect TLS, need a password to leave protected mode, or have reached its maxclients';

/** Whether the other side has closed the connection. */
export function isCutOff(message: string): boolean {
  return /ECONNRESET|EPIPE|Connection is closed|socket disconnected before/.test(message);
}

/**
 * Returns the names of the tested commands that Redis has rejected for the given reason: the command, its key or its channel is forbidden.
 */
export function refusedIn(replies: Replies, reason: ReturnType<typeof refusedBy>): string[] {
  return [...replies].filter(([, reply]) => refusedBy(reply) === reason).map(([command]) => command);
}

/**
 * Tests whether Redis allows these commands inside a Lua script, which is how locks send them. The test script is run with both EVAL and
 * EVALSHA.
 *
 * @param key - a test key that no lock uses. Without it, only commands that take no key can be tested.
 * @param channel - the channel on which the publishing commands are tested, with an empty message
 */
export async function tryCommands(
  socket: Redis,
  commands: readonly ScriptCommand[],
  key: string | undefined,
  channel = '',
): Promise<Replies> {
  const tries = commands.map((command) => `said(redis.pcall('${command}'${HARMLESS[command]}))`);
  const source =
    "local function said(reply) return type(reply) == 'table' and reply.err or tonumber(reply) or 0 end\n" +
    `return {${tries.join(', ')}}`;
  const rest = [key === undefined ? 0 : 1, ...(key === undefined ? [] : [key]), channel] as const;
  const [byText, byHash] = await Promise.all([
    replyTo(socket.eval(source, ...rest)),
    replyTo(socket.evalsha(hash('sha1', source), ...rest)),
  ]);
  const replies = Array.isArray(byText) ? (byText as (number | string)[]) : [];
  return new Map([
    ['EVAL', typeof byText === 'string' ? byText : 0],
    ['EVALSHA', typeof byHash === 'string' ? byHash : 0],
    ...replies.map((reply, index) => [commands[index] ?? '', reply] as const),
  ]);
}

/**
 * Whether this error is a reply from Redis, as opposed to a failure of the connection. Replies have the name `ReplyError`, but before
 * ioredis 6 a minifier can change that name. So they are also recognized by their property `command`. The only other error with that
 * property is "Command aborted", from a pipeline whose connection has closed.
 */
export function isErrorReply(error: Error): boolean {
  return error.name === 'ReplyError' || ('command' in error && !error.message.startsWith('Command aborted'));
}

/** Resolves to Redis' reply to a command, or to the error's text if Redis replied with an error. Rejects only if the connection breaks. */
export function replyTo(command: Promise<unknown>): Promise<unknown> {
  return command.catch((error: Error) => {
    if (!isErrorReply(error)) throw error;
    return error.message;
  });
}

/** The error for a Redis server that forbids commands, keys or channels that the lock needs. */
export class MissingRights extends Error {
  constructor(address: string, missing: readonly string[]) {
    super(
      `Redis (${address}) refuses ${missing.join(', ')}, which the lock needs. ` +
        "Allow that in the user's ACL, and check that the service hasn't disabled or renamed it.",
    );
  }
}
