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

/** The record of the calls that took two locks in the same order, such as `cart` before `stock`. Used to warn of the opposite order. */
interface Order {
  /**
   * The name of a method that took the locks in this order, for the warning. For a pair of key prefixes, a stack trace follows the name.
   */
  readonly label: string;
  /**
   * The exclusive outer locks that were held every time the two locks were taken in this order. For example, if `cart` and `stock` are only
   * ever locked inside `shop:1`, opposite orders can't deadlock, unless the holder of `shop:1` runs them in parallel.
   */
  readonly covers: readonly string[];
  /** The outer locked call around the latest call that took the two locks in this order. */
  readonly caller: WeakRef<CallNode> | undefined;
  /** The transactions around the latest call that took the two locks in this order. */
  readonly transactions: readonly WeakRef<TransactionScope>[];
}

/**
 * Warns in development when calls take locks in opposite orders, because two such calls can deadlock until they time out. A new lock is
 * compared with the locks of the outer calls, and with those that the call's transaction keeps.
 *
 * - Keys with different prefixes are compared by prefix: `cart:1` before `stock:7` conflicts with `stock:8` before `cart:2`.
 * - Keys with the same prefix conflict only if the same two keys were seen in both orders.
 * - There is no conflict if both orders are always used inside the same exclusive outer lock, because those calls run one at a time.
 *
 * Each pair of prefixes causes one warning. The code calls a prefix a resource.
 */
export class LockOrderCheck {
  private readonly logger = new Logger('DistributedLock');
  /** The orders in which calls have taken locks so far, for each pair of key prefixes, such as `cart` before `stock`. */
  private readonly seen = new Map<string, Order>();
  /**
   * The orders in which calls have recently taken locks, for each pair of whole keys. There are two maps, so that old pairs can be dropped
   * all at once.
   */
  private latestKeys = new Map<string, Order>();
  private earlierKeys = new Map<string, Order>();
  /** For each transaction, the first and the latest locks that its calls have requested. The middle of a long list is dropped. */
  private readonly wanted = new WeakMap<TransactionScope, readonly WantedLock[]>();
  private readonly warned = new Set<string>();

  /** Records that a call requests a key which none of its callers holds, and warns if the opposite order was seen before. */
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
    // Record which key prefixes were locked before the new key's prefix, such as `cart` before `stock`. `held` has the keys of the outer
    // calls, and `kept` has the keys that the transaction still holds from finished calls.
    // Use `kept` only when the transaction locks this prefix for the first time. Otherwise a loop that locks `cart`, `stock`, `cart`,
    // `stock` would always look like opposite orders. For such a loop, the whole keys are compared below.
    const isFirstOfResource = !kept.some((each) => resourceOf(each) === resource);
    for (const outer of isFirstOfResource ? [...held, ...kept] : held)
      this.noteResources(resourceOf(outer), resource, use, frame);
    for (const outer of [...held.slice(0, MAX_COMPARED), ...kept]) this.noteKeys(outer, key, use, frame);
  }

  /** Called when a call did not get its key, so that the key no longer counts as kept by the transactions around the call. */
  forget(frame: Frame | undefined, key: string): void {
    for (const transaction of transactionsAround(frame)) {
      const others = this.wanted.get(transaction)?.filter((lock) => lock.key !== key);
      this.wanted.set(transaction, others ?? []);
    }
  }

  /**
   * Records that a call inside the transaction requests a lock. Returns the keys that earlier calls took, and the transaction still holds.
   */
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
    const order = withUse(this.seen.get(pair), use, labelWithStack);
    this.seen.set(pair, order);
    if (other === undefined || isCovered(order, other, frame) || !this.isFirstWarning(outer, inner)) return;
    this.logger.warn(
      `"${outer}" and "${inner}" are locked in opposite orders, so two calls can deadlock until they time out. ` +
        'Lock both in one call, as an array of keys, or always in the same order.\n' +
        `"${inner}" inside "${outer}": ${order.label}\n"${outer}" inside "${inner}": ${other.label}`,
    );
  }

  /**
   * Records that one key was locked inside another, and warns if the opposite order was seen. The warning names only the keys' first
   * segments, because keys can contain personal data.
   */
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
        `One order: ${other.label}\nThe other: ${labelWithStack(use.label)}`,
    );
  }

  private isFirstWarning(one: string, other: string): boolean {
    const { warned } = this;
    const pair = one < other ? pairOf(one, other) : pairOf(other, one);
    return warned.size < MAX_PAIRS && warned.size < warned.add(pair).size;
  }
}

/**
 * Lists the exclusive locks that the surrounding locked calls hold. Such a lock lets in one caller at a time, so opposite lock orders
 * inside it normally need no warning.
 *
 * A lock that holds only in this process can't keep other processes out. So it is listed only if its strategy is `wanted`, the strategy of
 * the key that is being requested.
 */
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

/**
 * Adds a call (`use`) to the record of all calls that took two locks in one order.
 *
 * An outer lock prevents a deadlock only if every such call holds it. So `covers` keeps only the outer locks that the new call holds too.
 * If that list shrinks, the new call may be the unsafe one, and a later warning names its method.
 */
function withUse(order: Order | undefined, use: Order, describe: (label: string) => string): Order {
  const covers = order?.covers.filter((cover) => use.covers.includes(cover)) ?? use.covers;
  return {
    ...use,
    covers,
    label: order?.covers.length === covers.length ? order.label : describe(use.label),
  };
}

/**
 * Whether two calls that take locks in opposite orders are safe from a deadlock, because both run inside the same outer lock. They are not
 * safe if the holder of that outer lock runs them in parallel, as with `Promise.all`.
 */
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

/**
 * The most pairs of key prefixes, such as `cart` and `stock`, whose lock order is remembered. Each pair keeps a stack trace, and an
 * application may have endless prefixes.
 */
const MAX_PAIRS = 1_000;

/**
 * Limits how many pairs of whole keys, such as `stock:1` and `stock:2`, have their lock order remembered. Two maps of this size are kept.
 */
const MAX_KEY_PAIRS = 5_000;

/**
 * Limits the cost of checking the lock order, so that a long loop of locked calls takes linear time. A new key is compared with at most
 * this many keys held by outer calls, and with at most this many keys per surrounding transaction.
 */
const MAX_COMPARED = 16;

/** The number of stack frames to capture. The application's code must be among them, although the library adds a dozen frames per lock. */
const MAX_STACK_FRAMES = 60;

/** Extracts the library's folder from a stack trace line of this file, both in the repository and in the published package. */
const OWN_FOLDER =
  /[^\s()]*[/\\](?=core[/\\]diagnostics[/\\]lock-order-warning\.[jt]s|(?:esm|cjs)[/\\]parts[/\\])/;

/** Returns the label, followed by the current stack trace without the library's own lines. */
function labelWithStack(label: string): string {
  const limit = Error.stackTraceLimit;
  Error.stackTraceLimit = MAX_STACK_FRAMES;
  const [, ours = '', ...frames] = (new Error(label).stack ?? '').split('\n');
  Error.stackTraceLimit = limit;
  // If the application is bundled into one file, the library has no folder of its own, so all lines are shown.
  const folder = OWN_FOLDER.exec(ours)?.[0];
  const theirs = folder === undefined ? frames : frames.filter((frame) => !frame.includes(folder));
  return [label, ...theirs].join('\n');
}
