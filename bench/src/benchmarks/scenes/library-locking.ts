import { UseInterceptors } from '@nestjs/common';
import {
  DistributedLock,
  DistributedLockInterceptor,
  LockModule,
  LockService,
} from 'nestjs-distributed-lock';
import type { Session } from './database';
import type { Locking } from './locking';
import type { ApplicationInput } from './setups';

/** All queries go through the injected client, which the library leads into the call's transaction. */
export async function lockingWithLibrary(
  { setup, redisUrl }: ApplicationInput,
  client: Session,
): Promise<Locking> {
  const strategy =
    setup.strategy === 'redisLock'
      ? (await import('nestjs-distributed-lock/redis')).redisLock({ url: redisUrl, afterRestart: 'seen' })
      : (await import('nestjs-distributed-lock/typeorm')).typeormLock();
  const transactions =
    setup.orm !== 'TypeORM'
      ? (await import('nestjs-distributed-lock/prisma')).prismaTransactions('PRISMA')
      : (await import('nestjs-distributed-lock/typeorm')).typeormTransactions();
  let locks: LockService;
  const lock: Locking['lock'] = (id, work) => locks.run(`stock:${id}`, () => work(client));
  return {
    imports: [
      LockModule.forRoot({ strategy, transactions, defaults: { transaction: true, waitTime: 60_000 } }),
    ],
    attach(application) {
      locks = application.get(LockService);
    },
    lock,
    lockAll: (ids, work) =>
      locks.run(
        ids.map((id) => `stock:${id}`),
        () => work(client),
      ),
    lockInside: (_outer, id, work) => lock(id, work),
    lockInSavepoint: (_outer, id, work) => lock(id, work),
    routeDecorators: [UseInterceptors(DistributedLockInterceptor.of('stock:<params.id>'))],
    inRoute: (_id, work) => work(client),
    methodDecorators: (resource) => [DistributedLock(`${resource}:<id>`) as MethodDecorator],
  };
}
