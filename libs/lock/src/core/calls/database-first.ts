import type { LockRequest, StrategyLease } from '../../contracts/lock-strategy.js';
import type { AskStore, Outage } from '../../contracts/outage.js';
import { nodesOf } from '../tree/frames.js';
import { dataSourceOf, type Coordinator } from './coordinator.js';
import type { CallFacts } from './lock-call.js';
import type { LockedCall } from './locked-call.js';

/** Asks the store for a lock. In an outage of its database, a transactional call waits for that database first. */
export function askAfterDatabase(
  coordinator: Coordinator,
  locked: LockedCall,
  facts: CallFacts,
  request: LockRequest,
  ask: AskStore,
): Promise<StrategyLease> {
  const { options } = locked;
  const outage = options.transaction === false ? undefined : coordinator.outageOf(dataSourceOf(options));
  if (outage === undefined || !mayWait(locked, facts, outage) || isInside(coordinator, locked, facts))
    return ask(request);
  const since = performance.now();
  const call = { keys: locked.keysToTake.map(({ key }) => key), strategy: facts.event.strategy };
  return outage.askAfterwards(request, call, (later) => {
    locked.waitedForDatabase += performance.now() - since;
    return ask(later);
  });
}

/** Whether the call would block other processes, and its options leave room for that wait. */
function mayWait({ options }: LockedCall, { strategy }: CallFacts, outage: Outage): boolean {
  const { whenBusy, waitTime, holdAtMost = Infinity } = options;
  return (
    strategy.traits.scope === 'shared' &&
    strategy.locksInTransaction !== true &&
    whenBusy === 'throw' &&
    waitTime > 0 &&
    holdAtMost >= outage.waitTime
  );
}

/** Whether the call would keep another lock or a transaction while it waits. */
function isInside(coordinator: Coordinator, locked: LockedCall, { call }: CallFacts): boolean {
  return (
    locked.holds.length > 0 ||
    nodesOf(locked.outer).some(({ kind }) => kind !== 'request') ||
    coordinator.isGivenTransaction(call) ||
    coordinator.isActive() ||
    coordinator.isActive(dataSourceOf(locked.options))
  );
}
