/** `noRollbackFor` with TypeORM. `test/contract/transactions` and the generated programs run it with every client. */
import {
  BadRequestException,
  ConflictException,
  ConsoleLogger,
  Controller,
  HttpException,
  Injectable,
  Post,
  UnauthorizedException,
  UseInterceptors,
  type INestApplication,
} from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  afterCommit,
  DistributedLock,
  DistributedLockInterceptor,
  LockBusyError,
  LockError,
  LockModule,
  LockService,
  memoryLock,
  outsideLocks,
  type LockModuleSettings,
  type LockOptions,
} from 'nestjs-distributed-lock';
import { withoutLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';

const KEEP = { noRollbackFor: [BadRequestException, UnauthorizedException] };

let bench: LockBench;

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());

const write = (buyer: string) => bench.dataSource.manager.insert(Order, { buyer });
const refuse = (buyer: string, error: Error = new BadRequestException()) =>
  write(buyer).then(() => Promise.reject(error));
const stored = async () =>
  (await bench.dataSource.manager.find(Order, { order: { id: 'ASC' } })).map(({ buyer }) => buyer);

@Injectable()
class Orders {
  readonly mail = jest.fn();

  @DistributedLock('order:1', KEEP)
  async pay(work: () => Promise<unknown>): Promise<void> {
    afterCommit(this.mail);
    await work();
  }

  @DistributedLock('login', { batch: 5 })
  async logIn(names: string[]): Promise<string[]> {
    return refuse(names[0], new UnauthorizedException());
  }
}

@Controller()
class Routes {
  @Post('pay')
  @UseInterceptors(DistributedLockInterceptor.of('order:1', KEEP))
  pay(): Promise<never> {
    return refuse('route');
  }
}

async function start(settings: LockModuleSettings): Promise<INestApplication> {
  const module = await Test.createTestingModule({
    imports: [LockModule.forRoot(settings)],
    providers: [Orders, { provide: DataSource, useValue: bench.dataSource }],
    controllers: [Routes],
  }).compile();
  module.useLogger(new ConsoleLogger());
  const app = module.createNestApplication();
  await app.listen(0, '127.0.0.1');
  return app;
}

describe.each<[string, () => LockModuleSettings]>([
  ['typeormLock()', () => ({ strategy: typeormLock() })],
  [
    'a data layer',
    () => ({ strategy: memoryLock(), transactions: typeormTransactions(), defaults: { transaction: true } }),
  ],
])('a call with noRollbackFor under %s', (_, settings) => {
  let app: INestApplication;
  let orders: Orders;

  const run = (key: string, work: () => Promise<unknown>, options?: LockOptions) =>
    app.get(LockService).run(key, work, options);
  const warnings = () => printed().match(/WARN.*noRollbackFor.*/g) ?? [];

  beforeEach(async () => {
    await bench.dataSource.manager.clear(Order);
    app = await start(settings());
    orders = app.get(Orders);
  });
  afterEach(() => app.close());

  it('commits, runs its afterCommit() work, and rejects with the listed error', async () => {
    const error = new BadRequestException();
    await expect(orders.pay(() => refuse('ann', error))).rejects.toBe(error);
    expect(await stored()).toEqual(['ann']);
    await eventually('the mail is sent', () => orders.mail.mock.calls.length === 1);
    expect(warnings()).toEqual([]);
  });

  it('rolls back after any other error', async () => {
    await expect(orders.pay(() => refuse('ann', new ConflictException()))).rejects.toThrow('Conflict');
    expect([await stored(), orders.mail.mock.calls]).toEqual([[], []]);
  });

  it('commits after a subclass of a listed error', async () => {
    await outcome(run('order:1', () => refuse('ann'), { noRollbackFor: [HttpException] }));
    expect(await stored()).toEqual(['ann']);
  });

  it('commits a route, whose client gets the status of the error', async () => {
    const { status } = await fetch(`${await app.getUrl()}/pay`, { method: 'POST' });
    expect([status, await stored()]).toEqual([400, ['route']]);
  });

  it('rolls back after a LockError of a nested call, even with [Error]', async () => {
    const nested = () => run('wallet:1', () => write('bob'), { waitTime: 0 });
    const call = () => run('order:1', () => write('ann').then(nested), { noRollbackFor: [Error] });
    await expect(run('wallet:1', () => outsideLocks(call))).rejects.toThrow(LockBusyError);
    expect(await stored()).toEqual([]);
  });

  it('rejects with the failure of its commit, and runs no afterCommit() work', async () => {
    await bench.dataSource.query('CREATE TABLE IF NOT EXISTS late (id int UNIQUE INITIALLY DEFERRED)');
    const twice = () => bench.dataSource.query('INSERT INTO late VALUES (1), (1)');
    await expect(orders.pay(() => twice().then(() => refuse('ann')))).rejects.toThrow('duplicate key');
    expect([await stored(), orders.mail.mock.calls]).toEqual([[], []]);
  });

  it('is not logged if its caller catches the error, or if it writes after a savepoint of its own', async () => {
    const mark = (error: Error) => refuse('failed', error);
    await run('cart:1', () =>
      outcome(orders.pay(() => bench.dataSource.transaction(() => refuse('paid')).catch(mark))),
    );
    expect([await stored(), warnings()]).toEqual([['failed'], []]);
  });

  it('is advised for a subclass if the error is a plain HttpException, and not for a batch', async () => {
    await outcome(run('order:1', () => refuse('ann', new HttpException('Slow down.', 429))));
    await outcome(orders.logIn(['ann']));
    expect(printed().match(/If they must stay.*/g)).toEqual([
      expect.stringContaining(
        'your own subclass of HttpException, and add { noRollbackFor: [YourException] }',
      ),
      expect.stringContaining('return the refusal as the result of its item'),
    ]);
  });

  const unauthorized = () => refuse('ann', new UnauthorizedException());
  const inSavepointThenRefuse = () =>
    bench.dataSource.transaction(() => write('ann')).then(() => Promise.reject(new BadRequestException()));
  it.each<[string, string, () => Promise<unknown>]>([
    ['a transaction', 'inside', () => orders.pay(() => bench.dataSource.transaction(() => refuse('ann')))],
    ['a lock without it', 'inside', () => orders.pay(() => run('wallet:1', () => refuse('ann')))],
    ['a transaction', 'around', () => bench.dataSource.transaction(() => orders.pay(() => refuse('ann')))],
    ['a transaction', 'around', () => bench.dataSource.transaction(() => orders.pay(inSavepointThenRefuse))],
    ['a lock without it', 'around', () => run('cart:1', () => orders.pay(unauthorized))],
  ])('is logged once if %s %s the call undoes its writes', async (_title, where, call) => {
    for (let round = 0; round < 2; round += 1) await expect(call()).rejects.toThrow(HttpException);
    expect(await stored()).toEqual([]);
    expect(warnings()).toEqual([expect.stringMatching(`Orders.pay has thrown .* ${where} `)]);
  });
});

it('runs the afterCommit() work of a listed error under withoutLocks(), as the application does', async () => {
  const orders = withoutLocks(new Orders());
  for (const error of [new BadRequestException(), new ConflictException()])
    await expect(orders.pay(() => Promise.reject(error))).rejects.toBe(error);
  expect(orders.mail).toHaveBeenCalledTimes(1);
});

describe('noRollbackFor is refused', () => {
  it.each<[string, object, string]>([
    ['as one class', { noRollbackFor: BadRequestException }, 'must be an array of classes'],
    ['as a name', { noRollbackFor: 'BadRequestException' }, 'must be an array of classes'],
    ['with a class of a circular import', { noRollbackFor: [undefined] }, 'must be an array of classes'],
    ['with a predicate', { noRollbackFor: [() => true] }, 'must be an array of classes'],
    ['with LockError', { noRollbackFor: [LockError] }, "can't list LockError"],
    ['with a subclass of LockError', { noRollbackFor: [LockBusyError] }, "can't list LockBusyError"],
    ['with batch', { ...KEEP, batch: 5 }, 'both batch and noRollbackFor'],
  ])('%s, when the class is defined', (_title, options, message) => {
    const define = () => {
      class Shop {
        @(DistributedLock('stock:1', options) as MethodDecorator)
        async sell(items: unknown[]): Promise<unknown[]> {
          return items;
        }
      }
      return Shop;
    };
    expect(define).toThrow(message);
  });

  it('in the defaults', async () => {
    await expect(start({ strategy: memoryLock(), defaults: KEEP as object })).rejects.toThrow(
      "noRollbackFor can't be a default",
    );
  });
});
