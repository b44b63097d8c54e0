import { resourceOf } from '../../contracts/keys/lock-key.js';
import type { LockRequest, LockStrategy } from '../../contracts/lock-strategy.js';
import { Logger } from '../../utils/logger.js';
import { heldKeys, holderAround, nodesOf, type CallNode, type Frame } from '../call-tree/frames.js';
import { isKeptBy } from '../call-tree/reentrancy.js';
import type { TransactionScope } from '../call-tree/transaction-scope.js';
import { isHoldingCall } from '../call/holding-call.js';
import { transactionsAround } from './wait-advice.js';

interface WantedLock {
  readonly strategy: LockStrategy;
  readonly key: string;
}

/** What is known of the calls that took two locks in one order. */
interface Order {
  /** The method that a warning names. For resources, also its stack. */
  readonly label: string;
  /** The exclusive locks that the callers of all those calls held. */
  readonly covers: readonly string[];
  /** The locked caller of the latest call. */
  readonly caller: WeakRef<CallNode> | undefined;
  /** The transactions around the latest call. */
  readonly transactions: readonly WeakRef<TransactionScope>[];
}

/**
 * Warns in development when calls take locks in opposite orders. Two such calls can deadlock until they give up. A call has the locks
 * of its callers, and those that its transaction keeps from earlier calls. Each pair of resources causes one warning.
 *
 * Two resources are in opposite orders whatever their ids. Keys of one resource are so only if the same two were seen both ways.
 * Opposite orders are safe while one exclusive outer key covers every use of both, because those calls run one at a time.
 */
export class LockOrderCheck {
  private readonly logger = new Logger('DistributedLock');
  /** Pairs of resources. */
  private readonly seen = new Map<string, Order>();
  /** Pairs of keys. Two maps, so that old pairs are dropped all at once. */
  private latestKeys = new Map<string, Order>();
  private earlierKeys = new Map<string, Order>();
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
    const caller = holderAround(frame);
    const use = {
      label,
      covers: coversAround(frame, strategy),
      caller: caller && new WeakRef(caller),
      transactions: transactions.map((each) => new WeakRef(each)),
    };
    // A loop that alternates between two resources has both orders, but only its keys can tell whether that is unsafe.
    const isFirstOfResource = !kept.some((each) => resourceOf(each) === resource);
    for (const outer of isFirstOfResource ? [...held, ...kept] : held)
      this.noteResources(resourceOf(outer), resource, use, frame);
    for (const outer of [...held.slice(0, MAX_COMPARED), ...kept]) this.noteKeys(outer, key, use, frame);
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

  private noteResources(outer: string, inner: string, use: Order, frame: Frame | undefined): void {
    if (outer === inner) return;
    const pair = pairOf(outer, inner);
    const other = this.seen.get(pairOf(inner, outer));
    if (!this.seen.has(pair) && other === undefined && this.seen.size >= MAX_PAIRS) return;
    const order = withUse(this.seen.get(pair), use, here);
    this.seen.set(pair, order);
    if (other === undefined || isCovered(order, other, frame) || !this.isFirstWarning(outer, inner)) return;
    this.logger.warn(
      `"${outer}" and "${inner}" are locked in opposite orders, so two calls can deadlock until they time out. ` +
        'Lock both in one call, as an array of keys, or always in the same order.\n' +
        `"${inner}" inside "${outer}": ${order.label}\n"${outer}" inside "${inner}": ${other.label}`,
    );
  }

  /** The warning names only resources, because keys can have personal data. */
  private noteKeys(outer: string, inner: string, use: Order, frame: Frame | undefined): void {
    if (outer === inner) return;
    if (this.latestKeys.size >= MAX_KEY_PAIRS)
      [this.earlierKeys, this.latestKeys] = [this.latestKeys, new Map<string, Order>()];
    const pair = pairOf(outer, inner);
    const order = withUse(this.latestKeys.get(pair) ?? this.earlierKeys.get(pair), use, (label) => label);
    this.latestKeys.set(pair, order);
    const opposite = pairOf(inner, outer);
    const other = this.latestKeys.get(opposite) ?? this.earlierKeys.get(opposite);
    const [one, two] = [resourceOf(outer), resourceOf(inner)];
    if (other === undefined || isCovered(order, other, frame) || !this.isFirstWarning(one, two)) return;
    this.logger.warn(
      `Two keys of "${one}"${one === two ? '' : ` and "${two}"`} are locked in opposite orders, so two calls can deadlock until they time ` +
        'out. Lock all keys in the outer call, as an array.\n' +
        `One order: ${other.label}\nThe other: ${here(use.label)}`,
    );
  }

  private isFirstWarning(one: string, other: string): boolean {
    const { warned } = this;
    const pair = one < other ? pairOf(one, other) : pairOf(other, one);
    return warned.size < MAX_PAIRS && warned.size < warned.add(pair).size;
  }
}

/** The outermost exclusive locks of the callers. A lock in memory covers no key of a store, which other processes can take. */
function coversAround(frame: Frame | undefined, wanted: LockStrategy): readonly string[] {
  return nodesOf(frame)
    .flatMap((node) => (isHoldingCall(node) && node.isHolding ? node.holds.slice(0, MAX_COMPARED) : []))
    .map(({ granted }) => granted)
    .filter(
      ({ limit = 1, strategy }) => limit === 1 && (strategy === wanted || strategy.traits.scope === 'shared'),
    )
    .slice(-MAX_COMPARED)
    .map(({ strategyName, key }) => pairOf(strategyName, key));
}

/** Adds a use to an order. A use that lacks an outer key of the earlier ones is the one to name in a warning. */
function withUse(order: Order | undefined, use: Order, describe: (label: string) => string): Order {
  const covers = order?.covers.filter((cover) => use.covers.includes(cover)) ?? use.covers;
  return {
    ...use,
    covers,
    label: order?.covers.length === covers.length ? order.label : describe(use.label),
  };
}

/** Whether an outer key keeps two orders apart. It doesn't if its holder runs both at once, as with `Promise.all`. */
function isCovered(order: Order, opposite: Order, frame: Frame | undefined): boolean {
  const rival = opposite.caller?.deref();
  if (rival?.isDone === false && !nodesOf(frame).includes(rival)) return false;
  const theirs = opposite.transactions.map((each) => each.deref());
  if (theirs.some((each) => each?.isOpen === true && !transactionsAround(frame).includes(each))) return false;
  return order.covers.some((cover) => opposite.covers.includes(cover));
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
const OWN_FOLDER =
  /[^\s()]*[/\\](?=core[/\\]diagnostics[/\\]lock-order-warning\.[jt]s|(?:esm|cjs)[/\\]parts[/\\])/;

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
