/** Refuses a locked call in a transaction that can't keep its lock. The lock would end before the commit. */
import { isProxy } from 'node:util/types';
import type { LockIntegrations } from '../../contracts/integrations.js';
import type { LockDefaults } from '../../contracts/lock-call-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { hasMethods } from '../../contracts/private-members.js';
import { ownValue } from '../../contracts/proxied-providers.js';
import { storedKey } from '../../contracts/stored-key.js';
import { callsAround } from '../../core/calls/calls-around.js';
import type { LockCall } from '../../core/calls/lock-call.js';
import { currentFrame } from '../../core/tree/frames.js';
import { mayWriteRows } from './effects.js';
import { levelAround } from '../transaction.js';

const CURE = 'Take the lock first, and begin the transaction inside the method.';

/** For a call in or with a transaction that the library has not found. Undefined if it needs no lock of its own until the commit. */
export function refusalInUnseen(
  { keys, label, options }: LockCall,
  defaults?: LockDefaults,
): Error | undefined {
  if (levelAround() !== undefined || options.shared === true || (options.limit ?? 1) > 1) return undefined;
  const held = new Set(callsAround().flatMap(({ holds }) => holds.map(({ granted }) => granted.key)));
  const normalize = options.normalize ?? defaults?.normalize;
  const key = keys.find((each) => !held.has(each) && !held.has(storedKey(each, { normalize })));
  if (key === undefined) return undefined;
  return new LockConfigurationError(
    `${label} is inside a transaction whose commit the library can't see, so its lock would end before that. ${CURE}`,
    { key },
  );
}

/** Whether it is an open transaction of Knex, Prisma, Kysely, Drizzle or Sequelize. A deep mock answers every name with a function. */
export function isTransaction(arg: unknown, { clients = true, sequelize = true }: LockIntegrations): boolean {
  const tx = arg as Readonly<Record<string, unknown>> & { isCompleted?(): boolean };
  try {
    if (typeof arg === 'function') return clients && tx['isTransaction'] === true && !tx.isCompleted?.();
    if (typeof arg !== 'object' || arg === null) return false;
    if (isProxy(arg))
      return clients && '$queryRaw' in tx && !('$connect' in tx) && typeof tx['_activeProvider'] === 'string';
    if (!('rollback' in tx || 'selectFrom' in tx)) return false;
    if (hasMethods(arg, 'afterCommit', 'prepareEnvironment'))
      return sequelize && ownValue(tx, 'connection') !== undefined && !hasFinished(tx);
    if (hasMethods(arg, 'getExecutor'))
      return clients && tx['isTransaction'] === true && !tx['isCommitted'] && !tx['isRolledBack'];
    return clients && hasMethods(arg, 'rollback') && typeof tx['nestedIndex'] === 'number';
  } catch {
    // The proxy is revoked, or works only inside a request.
    return false;
  }
}

function hasFinished({ finished, parent }: Readonly<Record<string, unknown>>): boolean {
  return Boolean(finished) || (Boolean(parent) && hasFinished(parent as never));
}

/**
 * Call it at the begin of a transaction without a callback. Nothing shows which code is inside that, so a locked method that has it from
 * a closure or a context is found only by its write. The returned function takes each statement before it is sent.
 */
export function checkWritesOfManual(): (sql: string) => void {
  const begunAt = performance.now();
  return (sql) => {
    if (currentFrame() === undefined || levelAround() !== undefined) return;
    const call = callsAround().find(
      (each) =>
        each.isHolding &&
        !each.isReleasedByCaller &&
        each.options.limit === undefined &&
        each.heldSince > begunAt &&
        each.holds.some(({ lender, granted }) => lender === undefined && granted.strategy.isOfTest !== true),
    );
    if (call === undefined || !mayWriteRows(sql)) return;
    // A method that catches the error would go on without that write.
    throw (call.flaw ??= new LockConfigurationError(
      `${call.label} writes in a transaction that was begun before its lock, and would release the lock before the commit. ` +
        `The write was refused. ${CURE} Or give the transaction a callback.`,
      { key: call.keys[0] },
    ));
  };
}
