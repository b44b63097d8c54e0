/** Turns a store's failure or timeout into the error that the CLI prints, with a hint at the flag that helps. */
import { maskSettings } from '../utils/secrets.js';
import type { Command } from './argument-parser.js';

/** The store did not respond in time, or can't be used. */
export class UnreachableError extends Error {}

/**
 * Awaits a store's response, but no longer than the CLI's `--timeout`.
 *
 * @throws {UnreachableError} the store did not respond in time.
 */
export async function withStoreTimeout<T>(
  response: Promise<T>,
  { timeout, address: { hosts } }: Pick<Command, 'timeout' | 'address'>,
): Promise<T> {
  let timer: NodeJS.Timeout | undefined;
  const late = new Promise<never>((_, reject) => {
    timer = setTimeout(
      () => reject(new UnreachableError(`No answer from ${hosts} within ${timeout} ms.`)),
      timeout,
    );
  });
  try {
    return await Promise.race([response, late]);
  } finally {
    clearTimeout(timer);
  }
}

/**
 * Hints that the CLI appends to an error whose message matches the pattern. The library's messages name options of the application, so each
 * hint names the CLI's flag for the same setting.
 */
const HINTS: readonly (readonly [RegExp, string])[] = [
  [/is a node of a Cluster/, 'Here that is --cluster.'],
  [
    /self.signed|unable to (verify|get).* certificate/i,
    "Give the certificate of the server's authority with --cacert FILE.",
  ],
];

/**
 * Creates the error that the CLI prints if it can't use a store, with hints at the flags that may help.
 *
 * @param name - the name of the store, with which the message begins, such as `Redis`
 */
export function unusableStoreError(
  name: string,
  hosts: string,
  reason: string,
  advice?: string,
): UnreachableError {
  const hints = HINTS.filter(([sign]) => sign.test(reason)).map(([, hint]) => hint);
  if (advice !== undefined) hints.push(advice);
  return new UnreachableError(
    [`${name} at ${hosts} can't be used: ${maskSettings(reason)}`, ...hints].join('\n'),
  );
}
