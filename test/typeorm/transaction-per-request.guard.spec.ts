/** An interceptor begins a query runner and puts its manager on the request. The locked method gets neither as an argument. */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import {
  Controller,
  Inject,
  Injectable,
  Logger,
  Param,
  Post,
  Scope,
  UseInterceptors,
  type CallHandler,
  type ExecutionContext,
  type INestApplication,
  type NestInterceptor,
} from '@nestjs/common';
import { REQUEST } from '@nestjs/core';
import { Test } from '@nestjs/testing';
import {
  DistributedLock,
  LockModule,
  LockService,
  outsideLocks,
  type Lease,
  type LockModuleOptions,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { catchError, concatMap, finalize } from 'rxjs';
import { DataSource, type EntityManager } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { byHand } from '../programs/applications';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

interface Request {
  manager: EntityManager;
}

@Injectable()
class TransactionInterceptor implements NestInterceptor {
  constructor(private readonly dataSource: DataSource) {}

  async intercept(context: ExecutionContext, next: CallHandler) {
    const runner = this.dataSource.createQueryRunner();
    await runner.connect();
    await runner.startTransaction();
    context.switchToHttp().getRequest<Request>().manager = runner.manager;
    return next.handle().pipe(
      concatMap(() => runner.commitTransaction()),
      catchError((error: Error) => runner.rollbackTransaction().then(() => Promise.reject(error))),
      finalize(() => void runner.release()),
    );
  }
}

async function count(reader: EntityManager, manager = reader): Promise<void> {
  const { quantity } = await reader.findOneByOrFail(Stock, { id: 1 });
  await manager.update(Stock, 1, { quantity: quantity + 1 });
}

@Injectable()
class Batched {
  @DistributedLock('stock:1', { batch: 10 })
  async addAll(request: Request, items: number[]): Promise<number[]> {
    await count(request.manager);
    return items;
  }
}

@Injectable({ scope: Scope.REQUEST })
class Counter {
  constructor(
    @Inject(REQUEST) readonly request: Request,
    readonly batched: Batched,
  ) {}

  @DistributedLock('stock:1')
  add(): Promise<void> {
    return count(this.request.manager);
  }

  @DistributedLock('stock:1')
  addAfterRead(): Promise<void> {
    const { manager } = this.request;
    return count(manager.dataSource.manager, manager);
  }

  @DistributedLock('stock:1')
  addWith(manager: EntityManager): Promise<void> {
    return count(manager);
  }
}

const WAYS = {
  once: (counter: Counter) => counter.add(),
  twice: (counter: Counter) => counter.add().then(() => counter.add()),
  'twice at once': (counter: Counter) => Promise.all([counter.add(), counter.add()]),
  'then with the manager': (counter: Counter) =>
    counter.add().then(() => counter.addWith(counter.request.manager)),
  'first with the manager': (counter: Counter) =>
    counter.addWith(counter.request.manager).then(() => counter.add()),
  'with reads of a repository': (counter: Counter) =>
    counter.addAfterRead().then(() => counter.addAfterRead()),
  'then in a batch': (counter: Counter) =>
    counter.add().then(() => counter.batched.addAll(counter.request, [1])),
  'after a read': (counter: Counter) => counter.request.manager.count(Stock).then(() => counter.add()),
};

@Controller()
@UseInterceptors(TransactionInterceptor)
class Orders {
  constructor(private readonly counter: Counter) {}

  @Post(':way')
  async order(@Param('way') way: string): Promise<void> {
    await WAYS[way as keyof typeof WAYS](this.counter);
    await sleep(30);
  }
}

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describeWithTwin('MySQL', 'a lock in a transaction that was begun by hand', (bench) => {
  let app: INestApplication;
  let dataSource: DataSource;
  let locks: LockService;

  async function start(options: LockModuleOptions = {}): Promise<void> {
    await bench.dataSource.manager.save(Stock, { id: 1, sku: 'chair', quantity: 0 });
    dataSource = await bench.openDataSource({ poolSize: 20 });
    const strategy = redisLock({ url: redis.url, prefix: `${randomUUID()}:` });
    const module = await Test.createTestingModule({
      imports: [
        LockModule.forRoot({ strategy, ...options, defaults: { waitTime: 60_000, ...options.defaults } }),
      ],
      controllers: [Orders],
      providers: [Counter, Batched, { provide: DataSource, useValue: dataSource }],
    }).compile();
    app = module.createNestApplication({ forceCloseConnections: true });
    await app.listen(0, '127.0.0.1');
    locks = app.get(LockService);
    jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  }

  afterEach(async () => {
    await app.close();
    jest.restoreAllMocks();
  });

  const quantity = async () => (await bench.dataSource.manager.findOneByOrFail(Stock, { id: 1 })).quantity;
  const isHeld = async () => (await locks.inspect('stock:1')).held;
  const order = async (way: string) => {
    const url = `${await app.getUrl()}/${way}`;
    return Promise.all(Array.from({ length: 6 }, async () => (await fetch(url, { method: 'POST' })).status));
  };

  it.each(Object.keys(WAYS))('loses no update of six requests that count %s', async (way) => {
    await start();
    const stored = (await order(way)).filter((status) => status === 201).length;
    // With its check, the server refuses each request whose read another one has overtaken.
    expect(stored).toBeGreaterThanOrEqual(way === 'after a read' && bench.checksSnapshots ? 1 : 6);
    expect(await quantity()).toBe(way === 'once' || way === 'after a read' ? stored : 12);
  });

  it('loses no update if the method has a transaction of its own', async () => {
    await start({ transactions: typeormTransactions(), defaults: { transaction: true } });
    expect([await order('twice'), await quantity()]).toEqual([Array(6).fill(201), 12]);
  });

  it('refuses a write that would wait for the mapped row of its own call', async () => {
    await start({ strategy: typeormLock({ resources: { stock: Stock } }) });
    const ended = byHand(dataSource, (manager) => locks.run('stock:1', () => count(manager)));
    expect([await outcome(ended), await quantity()]).toEqual(['LOCK_CONFIGURATION', 0]);
  });

  it('keeps transactions apart that one caller begins side by side', async () => {
    await start();
    const add = (manager: EntityManager) => locks.run('stock:1', () => count(manager)).then(() => sleep(20));
    await Promise.all([1, 2, 3, 4].map(() => byHand(dataSource, add)));
    expect(await quantity()).toBe(4);
  });

  it('keeps the lock of a method that uses it only in a nested transaction', async () => {
    await start();
    const add = (manager: EntityManager) =>
      locks.run('stock:1', () => manager.transaction((nested) => count(nested))).then(() => sleep(20));
    await Promise.all([1, 2, 3, 4].map(() => byHand(dataSource, add)));
    expect(await quantity()).toBe(4);
  });

  it('lends a kept lock to a second transaction of the request', async () => {
    await start();
    await dataSource.query('CREATE TABLE audit (id int PRIMARY KEY)');
    const runner = dataSource.createQueryRunner();
    await runner.connect();
    await runner.startTransaction();
    await locks.run('stock:1', () => count(runner.manager));
    await dataSource.transaction((audit) =>
      locks.run('stock:1', () => audit.query('INSERT INTO audit VALUES (1)')),
    );
    await runner.commitTransaction().finally(() => runner.release());
    expect([await quantity(), await dataSource.query('SELECT id FROM audit')]).toEqual([1, [{ id: 1 }]]);
  });

  it('refuses a borrower that counts in a query runner of its own', async () => {
    await start();
    await byHand(dataSource, async (manager) => {
      await locks.run('stock:1', () => count(manager));
      await expect(locks.run('stock:1', () => byHand(dataSource, (own) => count(own)))).rejects.toThrow(
        'has not committed',
      );
    });
    expect(await quantity()).toBe(1);
  });

  it('lets the reads of a borrower join a transaction inside it', async () => {
    await start();
    const add = (inner: EntityManager) => locks.run('stock:1', () => count(dataSource.manager, inner));
    const both = async (manager: EntityManager) => {
      await manager.insert(Order, { buyer: 'a' });
      await dataSource.transaction('READ COMMITTED', (inner) => add(inner).then(() => add(inner)));
    };
    await byHand(dataSource, (manager) => locks.run('cart', () => both(manager)));
    expect(await quantity()).toBe(2);
  });

  it('refuses the write of a call that outlives the rollback', async () => {
    await start();
    const [runner, used, undone] = [dataSource.createQueryRunner(), gate(), gate()];
    await runner.startTransaction();
    const slow = () =>
      count(runner.manager)
        .then(() => (used.open(), undone.passed))
        .then(() => count(runner.manager));
    const late = outcome(locks.run('stock:1', slow));
    await used.passed;
    await runner.rollbackTransaction().finally(() => undone.open());
    expect([await late.finally(() => runner.release()), await quantity()]).toEqual(['LOCK_NOT_OWNED', 0]);
  });

  it('lets a transaction wait that has got the async context of another by accident', async () => {
    await start();
    const [kept, add] = [gate(), (manager: EntityManager) => locks.run('stock:1', () => count(manager))];
    await Promise.all([
      byHand(dataSource, (manager) => add(manager).then(() => (kept.open(), sleep(100)))),
      kept.passed.then(() => dataSource.transaction(add)),
    ]);
    expect(await quantity()).toBe(2);
  });

  it.each([false, true])(
    'refuses a second call that would miss the first one’s write (transaction: %s)',
    async (transaction) => {
      await start({ transactions: typeormTransactions(), defaults: { transaction: false } });
      await byHand(dataSource, async (manager) => {
        await locks.run('stock:1', () => count(manager));
        await expect(locks.run('stock:1', () => count(dataSource.manager), { transaction })).rejects.toThrow(
          'has not committed',
        );
      });
      expect(await quantity()).toBe(1);
    },
  );

  it('lets a repository see what its call has written in the transaction', async () => {
    await start();
    await byHand(dataSource, (manager) =>
      locks.run('stock:1', () => count(manager).then(() => count(dataSource.manager))),
    );
    expect(await quantity()).toBe(2);
  });

  it('lends a kept lock outside its async context to a call that gets the manager', async () => {
    await start();
    const runner = dataSource.createQueryRunner();
    await runner.connect().then(async () => {
      await runner.startTransaction();
      await locks.run('stock:1', () => count(runner.manager));
    });
    await expect(locks.run('stock:1', () => 1, { waitTime: 50 })).rejects.toThrow(
      'as an argument of the locked method',
    );
    await (await app.resolve(Counter)).addWith(runner.manager);
    await runner.commitTransaction().finally(() => runner.release());
    expect(await quantity()).toBe(2);
  });

  it('frees a kept lock after holdAtMost, though the method hangs', async () => {
    await start();
    const [inside, never] = [gate(), gate()];
    const hang = (manager: EntityManager) =>
      count(manager)
        .finally(() => inside.open())
        .then(() => never.passed);
    const hung = outcome(
      byHand(dataSource, (manager) => locks.run('stock:1', () => hang(manager), { holdAtMost: 500 })),
    );
    await inside.passed;
    await outsideLocks(() => locks.run('stock:1', () => count(dataSource.manager))).finally(() =>
      never.open(),
    );
    expect([await hung, await quantity()]).toEqual(['LOCK_LOST', 1]);
  });

  it.each([
    ['ignore', 'fine', 1],
    ['throw', 'LOCK_LOST', 0],
  ] as const)(
    'follows whenLost: %s if the lock is lost before the first query',
    async (whenLost, end, stored) => {
      await start();
      const late = (manager: EntityManager) => async (lease: Lease) => {
        await locks.forceRelease('stock:1');
        await eventually('the lock is lost', () => lease.isLost);
        await count(manager);
      };
      const ended = outcome(
        byHand(dataSource, (manager) => locks.run('stock:1', late(manager), { whenLost, ttl: 1_000 })),
      );
      expect([await ended, await quantity()]).toEqual([end, stored]);
    },
  );

  it('forgets the earlier transactions of a loop', async () => {
    await start();
    setFlagsFromString('--expose-gc');
    const collect = runInNewContext('gc') as () => void;
    let first: WeakRef<object> | undefined;
    for (let round = 0; round < 20; round += 1) {
      const runner = dataSource.createQueryRunner();
      first ??= new WeakRef(runner);
      await runner.startTransaction();
      await runner.rollbackTransaction().finally(() => runner.release());
    }
    await eventually('the first runner is collected', () => (collect(), first?.deref() === undefined));
  });

  it('releases the lock with the call if that does not use the transaction', async () => {
    await start();
    await byHand(dataSource, async () => {
      await locks.run('stock:1', () => count(dataSource.manager));
      expect(await isHeld()).toBe(false);
    });
  });

  it('releases the lock after a rollback', async () => {
    await start();
    const failing = async (manager: EntityManager) => {
      await locks.run('stock:1', () => count(manager));
      throw new Error(String(await isHeld()));
    };
    expect([await outcome(byHand(dataSource, failing)), await locks.run('stock:1', quantity)]).toEqual([
      'true',
      0,
    ]);
  });

  it('commits nothing if the kept lock is lost', async () => {
    await start();
    const losing = async (manager: EntityManager) => {
      const signal = await locks.run('stock:1', (lease) => count(manager).then(() => lease.signal), {
        ttl: 1_000,
      });
      await locks.forceRelease('stock:1');
      if (!signal.aborted) await new Promise((lost) => signal.addEventListener('abort', lost));
    };
    expect([await outcome(byHand(dataSource, losing)), await quantity()]).toEqual(['LOCK_LOST', 0]);
  });

  it('refuses the write and the commit if the begin has another async context', async () => {
    await start();
    const runner = dataSource.createQueryRunner();
    await runner.connect().then(() => runner.startTransaction());
    const call = await outcome(locks.run('stock:1', () => count(runner.manager)));
    const commit = await outcome(runner.commitTransaction().finally(() => runner.release()));
    expect([call, commit, await quantity()]).toEqual(['LOCK_CONFIGURATION', 'LOCK_CONFIGURATION', 0]);
  });

  it('lets a call of typeormLock() read in that transaction', async () => {
    await bench.dataSource.query('DELETE FROM distributed_lock');
    await start({ strategy: typeormLock() });
    const ended = byHand(dataSource, (manager) => locks.run('cart', () => manager.find(Stock)));
    expect(await outcome(ended)).toBe('fine');
  });
});
