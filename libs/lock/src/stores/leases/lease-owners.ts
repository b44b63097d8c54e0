/** An **owner** is the text that names one call and its process in a lease store. This file makes and reads such texts. */
import { randomBytes } from 'node:crypto';
import { hostname } from 'node:os';

/** Makes the owners of one strategy's leases. */
export class OwnerGenerator {
  /** The random part tells apart containers that have the same host name and process id. */
  readonly process = `process ${process.pid} on ${hostName()} (${randomBytes(9).toString('base64url')})`;
  private count = 0;

  next(): string {
    this.count += 1;
    return `${this.process} #${this.count}`;
  }
}

/** The process of an owner, for people. */
export function processOf(owner: string): string {
  return owner.replace(/ #\d+$/, '');
}

function hostName(): string {
  return hostname()
    .replace(/[^\w.-]/g, '-')
    .slice(0, 63);
}
