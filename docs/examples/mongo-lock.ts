import { MongoClient, type MongoClientOptions } from 'mongodb';
import { leaseLock, type LeaseStore, type LockStrategyFactory } from 'nestjs-distributed-lock';

const inMs = (duration: number): object => ({ $add: ['$$NOW', duration] });
const atLeast = (duration: number): object => ({ $max: ['$expiresAt', inMs(duration)] });
const IS_FREE = { $lte: ['$expiresAt', '$$NOW'] };
// The clock in microseconds, so that tokens also rise after a document was deleted.
const NEXT_TOKEN = { $max: [{ $add: ['$token', 1] }, { $multiply: [{ $toLong: '$$NOW' }, 1_000] }] };

export function mongoLock(url: string, options?: MongoClientOptions): LockStrategyFactory {
  return leaseLock((): LeaseStore => {
    const client = new MongoClient(url, options);
    const locks = client.db().collection<{ _id: string; owner: string | null; token: number }>('locks', {
      writeConcern: { w: 'majority' },
    });
    const update = async (filter: object, $set: object): Promise<boolean> =>
      (await locks.updateOne(filter, [{ $set }])).matchedCount === 1;

    return {
      name: 'MongoDB',
      fencing: true,
      async take({ key, owner, duration }) {
        const caller = { $literal: owner };
        const ifFree = {
          owner: { $cond: [IS_FREE, caller, '$owner'] },
          token: { $cond: [IS_FREE, NEXT_TOKEN, '$token'] },
        };
        const ifOwner = {
          expiresAt: { $cond: [{ $eq: ['$owner', caller] }, atLeast(duration), '$expiresAt'] },
        };
        const lock = await locks.findOneAndUpdate({ _id: key }, [{ $set: ifFree }, { $set: ifOwner }], {
          upsert: true,
          returnDocument: 'after',
        });
        return lock?.owner === owner ? { isTaken: true, token: Number(lock.token) } : { isTaken: false };
      },
      renew: ({ key, owner }, duration) => update({ _id: key, owner }, { expiresAt: atLeast(duration) }),
      async release({ key, owner }, delay) {
        await update({ _id: key, owner }, { owner: null, expiresAt: inMs(delay) });
      },
      forceReleaseByToken: (key, token) =>
        update({ _id: key, token, $expr: { $not: [IS_FREE] } }, { owner: null, expiresAt: '$$NOW' }),
      close: () => client.close(),
    };
  });
}
