import { Injectable, type INestApplicationContext, type Provider } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { ModuleMocker } from 'jest-mock';
import {
  DistributedLock,
  ExclusiveJob,
  LockConfigurationError,
  LockKeyError,
  LockModule,
  memoryLock,
  LockService,
  currentLease,
} from 'nestjs-distributed-lock';
import { LockTestingModule, withoutLocks } from 'nestjs-distributed-lock/testing';
import { defer, of, type Observable } from 'rxjs';

const applications: INestApplicationContext[] = [];

async function start(providers: Provider[]): Promise<INestApplicationContext> {
  const testing = Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: memoryLock() })],
    providers,
  });
  const app = await testing.compile();
  applications.push(app);
  return app.init();
}

afterEach(async () => {
  for (const app of applications.splice(0)) await app.close();
});

/** The key that the caller holds. */
function inside(): string | undefined {
  return currentLease()?.key;
}

@Injectable()
class Stock {
  private readonly tenant = 'acme';

  @DistributedLock('stock:<id>')
  async find(id: number, ..._rest: unknown[]): Promise<unknown> {
    return [inside(), id, this.tenant];
  }

  @DistributedLock(['stock:<to>', 'stock:<from>'])
  async move(from: number, to: number): Promise<unknown> {
    return [currentLease()?.keys, from, to];
  }

  @DistributedLock((id: number, more?: readonly number[]) =>
    [id, ...(more ?? [])].map((each) => `stock:${each}`),
  )
  async byFunction(_id: number, _more?: readonly number[]): Promise<unknown> {
    return currentLease()?.keys;
  }

  @DistributedLock('tenant:<this.tenant>')
  async ofTenant(): Promise<unknown> {
    return [inside(), await this.hidden(), await this.find(3)];
  }

  @DistributedLock('hidden')
  private async hidden(): Promise<unknown> {
    return inside();
  }

  @DistributedLock('stock:<id>', { waitTime: 0, whenBusy: (error, id: number) => [error.key, id] })
  async answered(id: number): Promise<unknown> {
    return id;
  }

  @ExclusiveJob('job')
  async job(): Promise<string | void> {
    return 'ran';
  }

  @DistributedLock('fails')
  async fails(): Promise<void> {
    throw new RangeError('as it is');
  }
}

describe('a locked method', () => {
  it('runs inside the lock that its key names, with its own this and arguments', async () => {
    const stock = (await start([Stock])).get(Stock);
    await expect(stock.find(1, 2, 3)).resolves.toEqual(['stock:1', 1, 'acme']);
    await expect(stock.move(2, 1)).resolves.toEqual([['stock:1', 'stock:2'], 2, 1]);
    await expect(stock.byFunction(1)).resolves.toEqual(['stock:1']);
    await expect(stock.byFunction(1, [2, 1])).resolves.toEqual(['stock:1', 'stock:2']);
    await expect(stock.ofTenant()).resolves.toEqual(['tenant:acme', 'hidden', ['stock:3', 3, 'acme']]);
  });

  it('rejects with the error of the method, and is free afterwards', async () => {
    const app = await start([Stock]);
    await expect(app.get(Stock).fails()).rejects.toThrow(RangeError);
    expect((await app.get(LockService).inspect('fails')).held).toBe(false);
  });

  it('answers a busy lock as whenBusy says, with the arguments of the call', async () => {
    const app = await start([Stock]);
    const lease = await app.get(LockService).acquire(['stock:1', 'job']);
    await expect(app.get(Stock).answered(1)).resolves.toEqual(['stock:1', 1]);
    await expect(app.get(Stock).job()).resolves.toBeUndefined();
    await lease.release();
    await expect(app.get(Stock).answered(1)).resolves.toBe(1);
    await expect(app.get(Stock).job()).resolves.toBe('ran');
  });

  it.each([[undefined], [null], [''], [NaN], [{}]])(
    'rejects and does not run for the key of %p',
    async (id) => {
      const stock = (await start([Stock])).get(Stock);
      await expect(stock.find(id as number)).rejects.toThrow(LockKeyError);
      await expect(stock.byFunction(id as number)).rejects.toThrow(LockKeyError);
    },
  );

  it('rejects for a function that names nothing', async () => {
    @Injectable()
    class Lists {
      @DistributedLock((ids: string[]) => ids)
      async all(ids: string[]): Promise<unknown> {
        return ids;
      }
    }
    const lists = (await start([Lists])).get(Lists);
    await expect(lists.all([])).rejects.toThrow('an empty list, so nothing would be locked');
    await expect(lists.all(['a', ''])).rejects.toThrow(LockKeyError);
    await expect(lists.all([1 as never])).rejects.toThrow('returned number, not a string');
    await expect(lists.all(Promise.resolve(['a']) as never)).rejects.toThrow('returned a promise');
  });

  it('says so when it returned no promise', async () => {
    @Injectable()
    class Careless {
      @DistributedLock('careless')
      now(): Promise<number> {
        return 1 as never;
      }

      @DistributedLock('careless')
      stream(): Promise<number> {
        return of(1) as never;
      }
    }
    const careless = (await start([Careless])).get(Careless);
    await expect(careless.now()).rejects.toThrow(
      /^Careless\.now returned no promise.* has run\. Make it async\.$/,
    );
    await expect(careless.stream()).rejects.toThrow(LockConfigurationError);
    await expect(careless.stream()).rejects.toThrow('Careless.stream returned an Observable');
  });

  it('rejects an Observable, which would run without the lock', async () => {
    const subscribed = jest.fn<Promise<void>, []>();
    @Injectable()
    class Payments {
      @DistributedLock('account')
      async pay(): Promise<Observable<void>> {
        return defer(subscribed);
      }
    }
    const payments = (await start([Payments])).get(Payments);
    await expect(payments.pay()).rejects.toThrow(/^Payments\.pay returned an Observable/);
    expect(subscribed).not.toHaveBeenCalled();
  });
});

describe('the host of a locked method', () => {
  it('is replaced when the next application provides the same object', async () => {
    const value = new Stock();
    const providers = [{ provide: Stock, useValue: value }];
    await (await start(providers)).close();
    await start(providers);
    await expect(value.find(1)).resolves.toEqual(['stock:1', 1, 'acme']);
  });

  it('belongs to one of several applications in the process', async () => {
    const [one, other] = [await start([Stock]), await start([Stock])];
    const lease = await one.get(LockService).acquire('stock:1');
    await expect(other.get(Stock).answered(1)).resolves.toBe(1);
    await expect(one.get(Stock).answered(1)).resolves.toEqual(['stock:1', 1]);
    await lease.release();
  });

  it('shows up in nothing that looks at the instance', async () => {
    const stock = (await start([Stock])).get(Stock);
    expect(stock).toEqual(new Stock());
    expect(Reflect.ownKeys({ ...stock })).toEqual(['tenant']);
    expect(Object.keys(stock)).toEqual(['tenant']);
  });

  it('names the import to add when no module provides it', async () => {
    const error: unknown = await Test.createTestingModule({ providers: [Stock] })
      .compile()
      .catch((error: unknown) => error);
    const { message } = error as Error;
    expect(message).toContain('imports: [LockModule.forRoot({ strategy: … })]');
    expect(message).toContain('imports: [LockTestingModule.forTest()]');
    expect(message).toContain('withoutLocks(new MyService(…))');
    expect(message).toContain("from 'nestjs-distributed-lock/testing'");
  });

  it('says that a factory must provide the object itself, not a holder of it', async () => {
    class UseCase {
      @DistributedLock('stock')
      async execute(): Promise<void> {}
    }
    await expect(new UseCase().execute()).rejects.toThrow(
      'this object itself, not one that holds or makes it',
    );
  });

  it('names the line to add when the object was made by new', async () => {
    const call = new Stock().find(1);
    await expect(call).rejects.toThrow(LockConfigurationError);
    await expect(call).rejects.toThrow(
      /^Stock\.find .*withoutLocks\(new Stock\(…\)\), or call withoutLocksByDefault\(\) in a setup file, both from 'nestjs-distributed-lock\/testing'/,
    );
  });

  it('is missing until init() when a factory made the object, and the error says so', async () => {
    const providers = [{ provide: Stock, useFactory: () => new Stock() }];
    const testing = Test.createTestingModule({ imports: [LockTestingModule.forTest()], providers });
    const app = await testing.compile();
    const stock = app.get(Stock);
    await expect(stock.find(1)).rejects.toThrow(/useFactory .* after app\.init\(\)/);
    applications.push(await app.init());
    await expect(stock.find(1)).resolves.toEqual(['stock:1', 1, 'acme']);
  });

  it('works without init() in a testing module', async () => {
    const testing = Test.createTestingModule({ imports: [LockTestingModule.forTest()], providers: [Stock] });
    const stock = (await testing.compile()).get(Stock);
    await expect(stock.find(1)).resolves.toEqual(['stock:1', 1, 'acme']);
  });

  it('is missing when the method is called without its object', async () => {
    const { find } = (await start([Stock])).get(Stock);
    await expect(find.call(undefined as never, 1)).rejects.toThrow(
      'Stock.find was called without its object',
    );
  });

  it('is replaced in unit tests, where keys are still checked', async () => {
    const stock = withoutLocks(new Stock());
    expect(stock).toBeInstanceOf(Stock);
    expect(stock).toEqual(new Stock());
    await expect(stock.find(1)).resolves.toEqual([undefined, 1, 'acme']);
    await expect(stock.find(undefined as never)).rejects.toThrow(LockKeyError);
    await expect(stock.find('x'.repeat(2_000) as never)).rejects.toThrow(/has 2006 bytes/);
  });
});

describe('where a test mocks all dependencies', () => {
  /** Like `createMock` of `@golevelup/ts-jest`: every property, at any depth, is a mock. */
  function deepMock(target: object = {}): object {
    const get = (_: object, property: PropertyKey): unknown =>
      property === 'then' ? undefined : deepMock(jest.fn(() => deepMock()));
    return new Proxy(target, { get });
  }

  /** From the documentation of Nest. */
  function moduleMocker(token: unknown): unknown {
    if (typeof token !== 'function') return undefined;
    const mocker = new ModuleMocker(globalThis);
    const metadata = mocker.getMetadata(token as new () => object);
    return metadata && new (mocker.generateFromMetadata(metadata))();
  }

  it.each([
    ['jest.fn()', () => ({ run: jest.fn() })],
    ['createMock', () => deepMock()],
    ['ModuleMocker', moduleMocker],
  ])('a locked method runs without its lock: %s', async (_how, mocker) => {
    const testing = Test.createTestingModule({ providers: [Stock] }).useMocker(mocker as () => object);
    const stock = (await testing.compile()).get(Stock);
    await expect(stock.find(1)).resolves.toEqual([undefined, 1, 'acme']);
    await expect(stock.find(undefined as never)).rejects.toThrow(LockKeyError);
  });
});

describe('what can not be locked', () => {
  type Decorate = (target: object, key: string, descriptor?: PropertyDescriptor) => void;
  const lock = (...args: [never, never?]) =>
    DistributedLock(...(args as unknown as ['stock'])) as unknown as Decorate;

  function decorate(
    key: unknown,
    options: unknown,
    method: unknown = async function (_id: number) {},
  ): () => void {
    class Stock_ {}
    Object.defineProperty(Stock_, 'name', { value: 'Stock' });
    const descriptor = { value: method, writable: true, configurable: true };
    return () => lock(key as never, options as never)(Stock_.prototype, 'method', descriptor);
  }

  it.each<[string, unknown, unknown, string]>([
    ['no key', undefined, {}, 'The key of Stock.method is undefined'],
    ['an empty key', '', {}, 'is an empty string'],
    ['an empty list', [], {}, 'is an empty list'],
    ['a list with a number', [1], {}, 'The key of Stock.method is 1'],
    ['an unknown parameter', 'stock:<other>', {}, 'It has: _id.'],
    ['a negative wait time', 'stock', { waitTime: -1 }, 'Stock.method: waitTime must be'],
    ['an unknown option', 'stock', { leaseTime: 5 }, 'It is called "holdAtMost" here'],
    ['an unknown outcome', 'stock', { whenBusy: 'wait' }, "whenBusy must be 'throw', 'skip' or a function"],
    ['a lease that is too long', 'stock', { ttl: 1e12 }, 'ttl must be a number of milliseconds'],
  ])('is refused when the class is defined: %s', (_what, key, options, message) => {
    expect(decorate(key, options)).toThrow(LockConfigurationError);
    expect(decorate(key, options)).toThrow(message);
  });

  it('is refused when the class is defined: generators, accessors, properties, static methods', () => {
    expect(decorate('stock', {}, async function* () {})).toThrow(
      'a generator runs after the call has returned',
    );
    expect(decorate('stock', {}, function* () {})).toThrow(LockConfigurationError);
    expect(() => lock('stock' as never)({}, 'accessor', { get: () => 1 })).toThrow(
      "Object.accessor can't be locked: it is no method",
    );
    expect(() => lock('stock' as never)({}, 'arrow')).toThrow('it is no method');
    class WithStatic {}
    expect(() => lock('stock' as never)(WithStatic, 'make', { value: async () => 1 })).toThrow(
      "WithStatic.make can't be locked: a static method belongs to no application",
    );
    expect(() => lock('stock' as never)(WithStatic, undefined as never)).toThrow('not on a class');
    const standard = { kind: 'method', name: 'method' };
    expect(() => lock('stock' as never)(async () => 1, standard as never)).toThrow(
      '"experimentalDecorators": true',
    );
  });
});
