import type { ClientSession, Model, Types } from 'mongoose';
import {
  currentLease,
  LockNotOwnedError,
  LockTargetNotFoundError,
  StaleLockError,
} from 'nestjs-distributed-lock';

/** Runs `work` in a transaction. It commits only if no later holder has marked the document. */
export async function fenced<T>(
  { collection, db }: Pick<Model<unknown>, 'collection' | 'db'>,
  _id: Types.ObjectId,
  work: (session: ClientSession) => Promise<T>,
): Promise<T> {
  const { key, token } = currentLease() ?? {};
  if (token === undefined) throw new LockNotOwnedError('No fencing token. Call fenced() inside a lock.');
  const durable = { writeConcern: { w: 'majority' } } as const;

  // Mark the document before the first read and outside the transaction, so that an earlier call can't
  // commit even if this one is rolled back.
  const mark = await collection.updateOne({ _id }, { $max: { 'fence.token': token } }, durable);
  if (mark.matchedCount === 0) throw new LockTargetNotFoundError(`"${key}" has no document.`, { key });

  return db.transaction(async (session) => {
    const result = await work(session);
    // Check the mark inside the transaction. Use a write, because a read would see an old snapshot.
    const check = await collection.updateOne(
      { _id, 'fence.token': token },
      { $inc: { 'fence.commits': 1 } },
      { session },
    );
    if (check.matchedCount === 0) throw new StaleLockError(`"${key}" has a later holder.`, { key });
    return result;
  }, durable);
}
