/** An **owner** is the text that names one call and its process in a lease store. This file makes and reads such texts. */
import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';

/**
 * Generates owner ids, the unique texts by which a lease store knows which call holds a lock: `process 4711 on web-1 (kq2VbA7xTzLm) #17`.
 */
export class OwnerGenerator {
  /**
   * The part of each owner id that names this process. Its random characters tell apart containers with the same host name and process id.
   */
  readonly process = `process ${process.pid} on ${hostName()} (${randomBytes(9).toString('base64url')})`;
  private count = 0;

  next(): string {
    this.count += 1;
    return `${this.process} #${this.count}`;
  }
}

/** Returns the part of a lock owner's id that names the process, for messages. It removes the call's counter at the end, such as ` #17`. */
export function processOf(owner: string): string {
  return owner.replace(/ #\d+$/, '');
}

function hostName(): string {
  return hostname()
    .replace(/[^\w.-]/g, '-')
    .slice(0, 63);
}
