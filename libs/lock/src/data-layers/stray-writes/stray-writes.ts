/**
 * Refuses a **stray write**: one that a transactional call sends through its own client, but outside its transaction. It comes from a
 * fork, or from the client itself where only a `tx` joins. The gate sends each statement that joins, so any other is a suspect.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { currentFrame, runAt } from '../../core/tree/frames.js';
import { addContext, type ForeignContext } from '../../core/tree/ways-out.js';
import { mayWriteRows } from '../../transactions/effects.js';
import { hasConnection } from '../../transactions/handle-gate.js';
import { isLayerLink, type LayerLink } from '../../transactions/layers/layer-link.js';
import { levelsAround, type LevelFrame } from '../../transactions/transaction.js';
import { isOperation } from '../clients/prisma.js';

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

/** A lazy query that `outsideLocks()` returns is awaited inside the call again. It must not count as a stray write there. */
const LAZY_QUERIES: ForeignContext = {
  leave(work, from) {
    const result = work();
    const mayStray = from !== undefined && levelsAround(undefined, from).some(isWatched);
    if (mayStray && isLazyQuery(Object(result) as object)) sendOutside(result as LazyQuery);
    return result;
  },
};

type LazyQuery = Promise<unknown> & { execute?(...args: unknown[]): unknown };

/** Changes the query itself, because a builder returns itself from its further steps. Callbacks still run where they are given. */
function sendOutside(query: LazyQuery): void {
  const [then, execute] = [query.then.bind(query), query.execute?.bind(query)];
  const send = (): Promise<unknown> =>
    new Promise((resolve, reject) => void runAt(undefined, () => then(resolve, reject)));
  for (const name of ['then', 'catch', 'finally'] as const)
    Reflect.set(query, name, (...callbacks: [never]) => send()[name](...callbacks));
  if (execute !== undefined)
    Reflect.set(query, 'execute', (...args: unknown[]) => runAt(undefined, () => execute(...args)));
}

/** Of Prisma, Knex, Drizzle, MikroORM or Objection. */
function isLazyQuery(value: object): boolean {
  const isBuilder = (): boolean =>
    ['toSQL', 'getSQL', 'getQuery', 'toKnexQuery'].some((name) => name in value);
  return 'then' in value && (isOperation(value) || isBuilder());
}

function isWatched({ transaction: { link } }: LevelFrame): boolean {
  return isLayerLink(link) && link.source.client !== undefined;
}

let hasContext = false;

/** @param client - what all forms of the source's client share */
export function noteClient(source: LayerLink['source'], client: object): void {
  source.client = client;
  if (!hasContext) addContext(LAZY_QUERIES);
  hasContext = true;
}
