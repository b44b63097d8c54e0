import { maskSettings } from '../utils/secrets.js';
import type { Command } from './command-line.js';

/** The store gave no useful answer. */
export class UnreachableError extends Error {}

/** @throws {UnreachableError} the store did not answer within `--timeout`. */
export async function inTime<T>(
  answer: Promise<T>,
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
    return await Promise.race([answer, late]);
  } finally {
    clearTimeout(timer);
  }
}

/** What the command has for the options that an error of the library names. */
const HINTS: readonly (readonly [RegExp, string])[] = [
  [/is a node of a Cluster/, 'Here that is --cluster.'],
  [
    /self.signed|unable to (verify|get).* certificate/i,
    "Give the certificate of the server's authority with --cacert FILE.",
  ],
];

/** @param name - begins the sentence: `Redis` */
export function unusable(name: string, hosts: string, reason: string, advice?: string): UnreachableError {
  const hints = HINTS.filter(([sign]) => sign.test(reason)).map(([, hint]) => hint);
  if (advice !== undefined) hints.push(advice);
  return new UnreachableError(
    [`${name} at ${hosts} can't be used: ${maskSettings(reason)}`, ...hints].join('\n'),
  );
}
