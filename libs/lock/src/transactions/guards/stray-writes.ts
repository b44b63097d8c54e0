/**
 * Refuses a **stray write**: one that a transactional call sends through its own client, but outside its transaction. It comes from a
 * fork, or from the client itself where only a `tx` joins. The gate sends each statement that joins, so any other is a suspect.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { currentFrame } from '../../core/tree/frames.js';
import { mayWriteRows } from './effects.js';
import { hasConnection } from '../handle-gate.js';
import { isLayerLink, type LayerLink } from '../layers/layer-link.js';
import { levelsAround, type LevelFrame } from '../transaction.js';
import { sendLazyQueriesOutside } from '../../data-layers/shared/lazy-queries.js';

const NONE: readonly LayerLink[] = [];

/** The open transactions that a write of the running code must join. There are none while a gate sends it, or for a lock's store. */
export function linksToJoin(): readonly LayerLink[] {
  const frame = currentFrame();
  if (frame === undefined || frame.isAskingStore === true || hasConnection()) return NONE;
  const levels = levelsAround();
  const isInnermost = (level: LevelFrame): boolean =>
    levels.find(({ transaction }) => transaction.link.source === level.transaction.link.source) === level;
  return levels
    .filter((level) => level.joinsAllQueries && level.transaction.isOpen && isInnermost(level))
    .map(({ transaction }) => transaction.link)
    .filter(isLayerLink)
    .filter(({ isRouted, source }) => isRouted && !source.isSuspended);
}

/** Fails the call too, because a listener or logger may swallow the error. The call would then succeed without that row. */
export function refusalOf({ transaction }: LayerLink, statement: Statement): Error | undefined {
  if (!mayWriteRows(statement)) return undefined;
  const refusal = new LockConfigurationError(
    `A write was refused, because it would run outside the ${transaction.name}, and a rollback would not undo it. Send it through ` +
      `${transaction.wording.joining ?? 'the injected client'}. If it must outlive a rollback, send it with outsideLocks().`,
    { key: transaction.firstKey },
  );
  transaction.fail(refusal);
  return refusal;
}

/** @param client - what all forms of the source's client share */
export function noteClient(source: LayerLink['source'], client: object): void {
  source.client = client;
  sendLazyQueriesOutside();
}
