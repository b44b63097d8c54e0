/** The id by which Redis and other processes know one instance of `redisLock()`. */
import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';

const HOST_LENGTH = 12;
const PID_LENGTH = 8;

/**
 * The length of the id by which Redis knows one instance of `redisLock()`. It is fixed, because the Lua scripts cut the id out of longer
 * strings by position.
 */
export const INSTANCE_ID_LENGTH = 32;

/**
 * Creates the id of one instance of `redisLock()`: 12 random characters (72 bits), then the process id and the end of the host name, so
 * that messages can name the process.
 */
export function newInstanceId(host = hostname(), pid = process.pid): string {
  const random = randomBytes(9).toString('base64url');
  const shortHost = host.replace(/[^A-Za-z0-9-]/g, '-').slice(-HOST_LENGTH);
  return random + String(pid).padStart(PID_LENGTH, '0') + shortHost.padStart(HOST_LENGTH, '_');
}

/** Turns the id of an instance of `redisLock()` into words for `inspect` and errors: `process 4711 on web-1 (kq2VbA7xTzLm)`. */
export function describeInstance(id: string): string {
  const pid = Number(id.slice(12, 12 + PID_LENGTH));
  const host = id.slice(12 + PID_LENGTH).replace(/^_+/, '');
  return `process ${pid} on ${host} (${id.slice(0, 12)})`;
}
