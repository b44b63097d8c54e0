import { Logger } from '@nestjs/common';
import { resourceOf } from '../../contracts/lock-key.js';
import type { LockRequest, LockStrategy } from '../../contracts/lock-strategy.js';
import { heldKeys, type Frame } from '../tree/frames.js';
import { isKeptBy } from '../tree/lending.js';
import type { TransactionScope } from '../tree/transaction-scope.js';
import { transactionsAround } from './wait-advice.js';

interface WantedLock {
  readonly strategy: LockStrategy;
  readonly key: string;
}

/**
 * Warns in development when calls take locks in opposite orders. Two such calls can deadlock until they give up. A call has the locks
 * of its callers, and those that its transaction keeps from earlier calls. Each pair of resources causes one warning.
 *
 * Two resources are in opposite orders whatever their ids. Keys of one resource are so only if the same two were seen both ways.
 */
export class LockOrderCheck {
  private readonly logger = new Logger('DistributedLock');
  /** Pairs of resources, with the stack of their first call. */
  private readonly seen = new Map<string, string>();
  /** Pairs of keys, with their method. Two maps, so that old pairs are dropped all at once. */
  private latestKeys = new Map<string, string>();
  private earlierKeys = new Map<string, string>();
  /** The first and the latest locks that calls have wanted in a transaction. */
  private readonly wanted = new WeakMap<TransactionScope, readonly WantedLock[]>();
  private readonly warned = new Set<string>();

  /** Notes that a call at this frame wants a key that none of its callers holds. */
  note(
    frame: Frame | undefined,
    strategy: LockStrategy,
    { key, waitTime }: Pick<LockRequest, 'key' | 'waitTime'>,
    label: string,
  ): void {
    const transactions = transactionsAround(frame);
    if (transactions.some((transaction) => isKeptBy(transaction, strategy, key))) return;
    const kept = transactions.flatMap((transaction) => this.addWanted(transaction, { strategy, key }));
    if (waitTime === 0) return;
    const held = heldKeys(frame);
    const resource = resourceOf(key);
    // A loop that alternates between two resources has both orders, but only its keys can tell whether that is unsafe.
    const isFirstOfResource = !kept.some((each) => resourceOf(each) === resource);
    for (const outer of isFirstOfResource ? [...held, ...kept] : held)
      this.noteResources(resourceOf(outer), resource, label);
    for (const outer of [...held.slice(0, MAX_COMPARED), ...kept]) this.noteKeys(outer, key, label);
  }

  /** Notes that a call did not get the key that it wanted. */
  forget(frame: Frame | undefined, key: string): void {
    for (const transaction of transactionsAround(frame)) {
      const others = this.wanted.get(transaction)?.filter((lock) => lock.key !== key);
      this.wanted.set(transaction, others ?? []);
    }
  }

  /** Returns the earlier keys that the transaction keeps. */
  private addWanted(transaction: TransactionScope, lock: WantedLock): readonly string[] {
    const earlier = this.wanted.get(transaction) ?? [];
    const all = [...earlier, lock];
    if (all.length > MAX_COMPARED) all.splice(MAX_COMPARED / 2, 1);
    this.wanted.set(transaction, all);
    return earlier.filter(({ strategy, key }) => isKeptBy(transaction, strategy, key)).map(({ key }) => key);
  }

  private noteResources(outer: string, inner: string, label: string): void {
    if (outer === inner) return;
    const order = pairOf(outer, inner);
    const other = this.seen.get(pairOf(inner, outer));
    if (!this.seen.has(order)) {
      if (other === undefined && this.seen.size >= MAX_PAIRS) return;
      this.seen.set(order, here(label));
    }
    if (other === undefined || !this.isFirstWarning(outer, inner)) return;
    this.logger.warn(
      `"${outer}" and "${inner}" are locked in opposite orders, so two calls can deadlock until they time out. ` +
        'Lock both in one call, as an array of keys, or always in the same order.\n' +
        `"${inner}" inside "${outer}": ${this.seen.get(order)}\n"${outer}" inside "${inner}": ${other}`,
    );
  }

  /** The warning names only resources, because keys can have personal data. */
  private noteKeys(outer: string, inner: string, label: string): void {
    if (outer === inner) return;
    if (this.latestKeys.size >= MAX_KEY_PAIRS)
      [this.earlierKeys, this.latestKeys] = [this.latestKeys, new Map<string, string>()];
    this.latestKeys.set(pairOf(outer, inner), label);
    const opposite = pairOf(inner, outer);
    const other = this.latestKeys.get(opposite) ?? this.earlierKeys.get(opposite);
    const [one, two] = [resourceOf(outer), resourceOf(inner)];
    if (other === undefined || !this.isFirstWarning(one, two)) return;
    this.logger.warn(
      `Two keys of "${one}"${one === two ? '' : ` and "${two}"`} are locked in opposite orders, so two calls can deadlock until they time ` +
        'out. Lock all keys in the outer call, as an array, or sort the ids as text.\n' +
        `One order: ${other}\nThe other: ${here(label)}`,
    );
  }

  private isFirstWarning(one: string, other: string): boolean {
    const { warned } = this;
    const pair = one < other ? pairOf(one, other) : pairOf(other, one);
    return warned.size < MAX_PAIRS && warned.size < warned.add(pair).size;
  }
}

function pairOf(outer: string, inner: string): string {
  return JSON.stringify([outer, inner]);
}

/** Each has a stack in memory, and the first segments of keys may vary without end. */
const MAX_PAIRS = 1_000;

/** The size of each of the two maps with the latest pairs of keys. */
const MAX_KEY_PAIRS = 5_000;

/** Maximum number of keys of its callers, and of each transaction, that a key is compared with. It keeps a long loop linear. */
const MAX_COMPARED = 16;

/** Enough to show the caller, because this library has a dozen frames per lock. */
const FRAMES = 60;

/** Finds the library's folder in the frame of this file: among the sources, or in the package. */
const OWN_FOLDER = /[^\s()]*[/\\](?=core[/\\]calls[/\\]lock-order\.[jt]s|(?:esm|cjs)[/\\]parts[/\\])/;

/** The caller's own lines of the stack, without those of this library. */
function here(label: string): string {
  const limit = Error.stackTraceLimit;
  Error.stackTraceLimit = FRAMES;
  const [, ours = '', ...frames] = (new Error(label).stack ?? '').split('\n');
  Error.stackTraceLimit = limit;
  // An application's bundle has one file for everything: then all frames are shown.
  const folder = OWN_FOLDER.exec(ours)?.[0];
  const theirs = folder === undefined ? frames : frames.filter((frame) => !frame.includes(folder));
  return [label, ...theirs].join('\n');
}
