/**
 * A Redis may reject what locks need, because of an ACL, a disabled command or its state. This file tests commands harmlessly, recognizes
 * such error replies, and words the advice.
 */
import { hash } from 'node:crypto';
import type { Redis } from 'ioredis';

/** An ACL forbids the command, or the server doesn't have it. Scripts and each version of Redis say it differently. */
const REFUSAL =
  /NOPERM|ACL failure|user executing the script|unknown (redis )?(sub)?command|unsupported command|command.* (not (allowed|available|supported)|disabled)/i;

/** States of a server that end by themselves. Their messages sound like refusals. */
const PASSING = /\b(OOM|MISCONF|READONLY|BUSY)\b/;

/** How commands are tried. None writes, because the key doesn't exist. */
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

/** A server's reply to each command: a number, or an error. */
export type Replies = ReadonlyMap<string, number | string>;

/** What the server has forbidden in this error reply: a command, a key or a channel. Undefined for all other errors. */
export function refusedBy(reply: unknown): 'command' | 'key' | 'channel' | undefined {
  const text = reply instanceof Error ? reply.message : reply;
  if (typeof text !== 'string' || !REFUSAL.test(text) || PASSING.test(text)) return undefined;
  const object = /(?:access|publish to) .*?\b(key|channel)/.exec(text)?.[1];
  return (object as 'key' | 'channel' | undefined) ?? 'command';
}

/** What to do about a failure that won't end by itself. Undefined for all others. */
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

/** Why a server closes new connections. A full or protected one says so first, but ioredis mostly reports only the closing. */
export const CUT_OFF_CAUSES =
  'may be down, expect TLS, need a password to leave protected mode, or have reached its maxclients';

/** Whether the other side has closed the connection. */
export function isCutOff(message: string): boolean {
  return /ECONNRESET|EPIPE|Connection is closed|socket disconnected before/.test(message);
}

/** The commands that the server has rejected for that reason. */
export function refusedIn(replies: Replies, reason: ReturnType<typeof refusedBy>): string[] {
  return [...replies].filter(([, reply]) => refusedBy(reply) === reason).map(([command]) => command);
}

/**
 * Tries commands as a lock sends them: from a script, by its text and by its hash.
 *
 * @param key - one that no lock uses. Without it, only commands without keys can be tried.
 * @param channel - gets an empty message from the commands that publish.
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
 * Whether the server has replied with this error. Before ioredis 6, its name is that of its class, which a minifier changes. But
 * only one other error has a `command`: that of a pipeline whose connection has closed.
 */
export function isErrorReply(error: Error): boolean {
  return error.name === 'ReplyError' || ('command' in error && !error.message.startsWith('Command aborted'));
}

/** The reply, or the text of an error reply. Rejects when the connection breaks. */
export function replyTo(command: Promise<unknown>): Promise<unknown> {
  return command.catch((error: Error) => {
    if (!isErrorReply(error)) throw error;
    return error.message;
  });
}

/** A server refuses what the lock needs. */
export class MissingRights extends Error {
  constructor(address: string, missing: readonly string[]) {
    super(
      `Redis (${address}) refuses ${missing.join(', ')}, which the lock needs. ` +
        "Allow that in the user's ACL, and check that the service hasn't disabled or renamed it.",
    );
  }
}
