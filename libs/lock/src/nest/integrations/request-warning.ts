/**
 * Warns of an HTTP request that a locked call sends while its transaction has uncommitted writes. A fault can then undo the writes, but
 * not the request: a payout's debit is rolled back, and the retry pays again. Loggers and searches send such requests too, so none is
 * rejected. Node reports requests on diagnostics channels, so nothing is patched.
 */
import { subscribe, unsubscribe } from 'node:diagnostics_channel';
import { printable } from '../../contracts/keys/lock-key.js';
import { isHoldingCall, type HoldingCall } from '../../core/call/holding-call.js';
import type { FollowUps } from '../../core/call-tree/after-commit-follow-ups.js';
import { levelsAround } from '../../transactions/state/transaction.js';
import { Logger } from '../../utils/logger.js';
import { attempt } from '../../utils/provider-proxies.js';

/** A request of `fetch` has an `origin`, and one of `node:http` has a `host`. Neither contains a path, a query or credentials. */
interface Request {
  readonly method: string;
  readonly origin?: string | URL;
  readonly host?: string;
}

const CHANNELS = ['undici:request:create', 'http.client.request.created'];
const WRITING_METHODS = new Set(['POST', 'PUT', 'PATCH', 'DELETE']);

/** Each host gets its own warning, or a harmless search would hide the payment after it. A method that sends webhooks has endless hosts. */
const MAX_HOSTS_PER_METHOD = 5;

const SET_OPTION = 'Or give the lock transaction: false. A failed call then keeps its earlier writes.';

const MOVE_KEY =
  'Or lock the method with sqlLock() or redisLock(), because a lock of typeormLock() is always a transaction. The key then no longer ' +
  'locks its row, and you must stop all servers to move it: see docs/guides/choosing-a-strategy.md#change-the-strategy.';

export class RequestWarning {
  /** The hosts that each method has had its warning for, by the method's label. */
  private readonly hosts = new Map<string, Set<string>>();

  /** @param followUps - identifies this application's calls. Each application of a process hears every request. */
  constructor(private readonly followUps: FollowUps) {}

  start(): void {
    for (const channel of CHANNELS) subscribe(channel, this.listener);
  }

  stop(): void {
    for (const channel of CHANNELS) unsubscribe(channel, this.listener);
  }

  /** An error of a subscriber would end the process, and any package may publish on these channels. */
  private readonly listener = (message: unknown): void =>
    attempt(() => this.check((message as { readonly request: Request }).request));

  private check({ method, origin, host: name }: Request): void {
    const call = WRITING_METHODS.has(method) ? callWithUncommittedWrites() : undefined;
    if (call?.followUps !== this.followUps) return;
    const host = name ?? URL.parse(String(origin))?.hostname ?? 'a server';
    const hosts = this.hosts.getOrInsertComputed(call.label, () => new Set());
    if (hosts.has(host) || hosts.size >= MAX_HOSTS_PER_METHOD) return;
    hosts.add(host);
    const isAlwaysTransaction = call.holds.some(
      ({ granted }) => granted.strategy.locksInTransaction === true,
    );
    new Logger('DistributedLock').warn(
      `${call.label} sent ${method} to ${printable(host)} while its writes were uncommitted. A fault can undo the writes, but not the ` +
        'request, so a retry sends it again. If the request can wait, send it in afterCommit(). If the writes must be stored first, ' +
        'as for a payment, move the lock to a method that only writes, and send the request after that method has returned: see docs/guides/payments.md. ' +
        `${isAlwaysTransaction ? MOVE_KEY : SET_OPTION} If the request is harmless to repeat, send it in outsideLocks(), or turn this ` +
        'warning off with integrations: { requests: false }.',
    );
  }
}

/** Returns the call that has begun the transaction, because a nested call would still be inside it after any change of its own lock. */
function callWithUncommittedWrites(): HoldingCall | undefined {
  const call = levelsAround().findLast(
    ({ node, transaction }) =>
      transaction.begunBy === 'lock' && transaction.isOpen && node.rows === 'written',
  )?.transaction.root.call;
  return call !== undefined && isHoldingCall(call) ? call : undefined;
}
