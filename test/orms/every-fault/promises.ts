import { LockLostError } from 'nestjs-distributed-lock';
import { comesTrue, type Scene } from './scene';

/** What must hold after every fault. The process must live, too: an uncaught error of a driver fails the running test. */
export type Promised =
  | 'the call ends'
  | 'no transaction stays open'
  | 'its outcome tells what is stored'
  | 'later writes are stored'
  | 'later calls get the lock, and work'
  | 'the pool is whole';

export type Outcome = 'stored' | 'not stored' | 'unknown';

/** A call that meets a fault. It writes two rows of this id, under the lock of {@link KEY}. */
export interface FaultyCall {
  readonly id: number;
  readonly outcome: Promise<Outcome>;
}

export const KEY = 'faulty';

export function outcomeOf(call: Promise<unknown>): Promise<Outcome> {
  const isUnknown = (error: unknown) =>
    error instanceof LockLostError && !error.isRolledBack && error.message.includes('unknown whether');
  return call.then(
    () => 'stored',
    (error: unknown) => (isUnknown(error) ? 'unknown' : 'not stored'),
  );
}

const MAX_WAIT_MS = 30_000;

const ROWS: Record<Outcome, readonly number[]> = { stored: [2], 'not stored': [0], unknown: [0, 2] };

/**
 * The first promise that is broken after the fault is over. The application is then replaced.
 *
 * @param known - the promise that is expected to be broken, so that waiting long for it is useless
 */
export async function brokenPromise(scene: Scene, call: FaultyCall, known?: Promised) {
  const broken = await check(scene, call, (promised) => (promised === known ? 500 : MAX_WAIT_MS));
  if (broken !== undefined) await scene.startAfresh();
  return broken;
}

async function check(
  scene: Scene,
  { id, outcome }: FaultyCall,
  maxWait: (promised: Promised) => number,
): Promise<Promised | undefined> {
  let told: Outcome | undefined;
  void outcome.then((value) => (told = value));
  const isTrue = async () => ROWS[told ?? 'unknown'].includes(await scene.stored(id));
  const write = (own: number) => scene.client.send(scene.insert(own));
  const call = (own: number) => scene.shop.inTransaction(KEY, () => write(own).then(() => write(own + 1)));
  /** One attempt may fail, if it gets a connection that the client has not dropped yet. */
  const stores = async (
    rows: number,
    work: (own: number) => Promise<unknown>,
    attempts = 2,
  ): Promise<boolean> => {
    const own = scene.newId();
    let ended: Outcome | undefined;
    void outcomeOf(work(own)).then((value) => (ended = value));
    if (!(await comesTrue(() => ended !== undefined, MAX_WAIT_MS))) return false;
    const isStored = ended === 'stored';
    if ((await scene.stored(own)) !== (isStored ? rows : 0)) return false;
    return isStored || (attempts > 1 && stores(rows, work, attempts - 1));
  };
  const checks: [Promised, (maxWait: number) => Promise<boolean>][] = [
    ['the call ends', (time) => comesTrue(() => told !== undefined, time)],
    ['no transaction stays open', (time) => comesTrue(async () => !(await scene.hasOpenWork(id)), time)],
    ['its outcome tells what is stored', isTrue],
    ['later writes are stored', () => stores(1, write)],
    ['later calls get the lock, and work', () => stores(2, call)],
    ['the pool is whole', (time) => scene.useWholePool(time)],
    // Every connection has committed by now.
    ['its outcome tells what is stored', isTrue],
  ];
  for (const [promised, holds] of checks) if (!(await holds(maxWait(promised)))) return promised;
  return undefined;
}
