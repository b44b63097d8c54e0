import assert from 'node:assert/strict';
import { Injectable, type ModuleMetadata } from '@nestjs/common';
import { TypeOrmModule } from '@nestjs/typeorm';
import {
  createLocks,
  DistributedLock,
  LockModule,
  LockService,
  type LockStrategyFactory,
  LockStrategyProvider,
  memoryLock,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { LockTestingModule, TestLocks } from 'nestjs-distributed-lock/testing';
import {
  InstallDistributedLock1798156800000,
  typeormLock,
  typeormTransactions,
} from 'nestjs-distributed-lock/typeorm';
import { EntitySchema } from 'typeorm';
import { inApplication, type Scenes } from './scene';

const Shelf = new EntitySchema<{ id: number }>({
  name: 'shelf',
  columns: { id: { type: 'int', primary: true } },
});

@Injectable()
class Reports {
  @DistributedLock('report:day', { transaction: true })
  write(): Promise<string> {
    return Promise.resolve('written');
  }
}

/** A user's strategy around one of the library. */
const ownLock: LockStrategyFactory = (nest) => {
  const inner = memoryLock()(nest);
  return { traits: inner.traits, acquire: inner.acquire.bind(inner), inspect: inner.inspect?.bind(inner) };
};

/** Starts an application, takes and inspects locks, and shuts it down. */
function lockIn(imports: ModuleMetadata['imports']): Promise<void> {
  return inApplication({ imports, providers: [Reports] }, async (app) => {
    const locks = app.get(LockService);
    assert.equal(await app.get(Reports).write(), 'written');
    assert.equal((await locks.run('job', () => locks.inspect('job'))).held, true);
    assert.equal(app.get(LockStrategyProvider).nameFor('job'), 'default');
  });
}

export const PROGRAMS: Scenes = {
  async "today's names"({ postgres: url, redis }) {
    for (const strategy of [
      memoryLock(),
      redisLock({ url: redis[0], bypass: 64 }),
      quorumLock({ nodes: redis }),
      sqlLock({ url }),
      typeormLock({ resources: { shelf: Shelf, rack: { entity: Shelf, by: 'id' } } }),
      ownLock,
    ]) {
      await lockIn([
        TypeOrmModule.forRoot({
          type: 'postgres',
          url,
          entities: [Shelf],
          migrations: [InstallDistributedLock1798156800000],
          migrationsRun: true,
          synchronize: true,
        }),
        LockModule.forRoot({ strategy, transactions: typeormTransactions(), shutdownTimeout: 100 }),
      ]);
    }
    await lockIn([LockTestingModule.forTest()]);
    new TestLocks().makeBusy();
    await (await createLocks({ strategy: memoryLock() })).close();
  },

  'an old option'() {
    return inApplication(
      { imports: [LockModule.forRoot({ strategy: memoryLock({ shutdownTimeout: 100 }) })] },
      (app) => app.get(LockService).run('job', () => undefined),
    );
  },
};
