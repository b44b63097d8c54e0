import { Controller, Injectable, Post, UseInterceptors, type ExecutionContext } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { Decimal128, ObjectId } from 'bson';
import {
  currentLease,
  DistributedLock,
  DistributedLockInterceptor,
  LockKeyError,
  LockModule,
  memoryLock,
  LockService,
} from 'nestjs-distributed-lock';
import { compileKey } from './method-key.js';

const HEX = '65f1c0de0123456789abcdef';
const id = (): ObjectId => new ObjectId(HEX);

class Order {
  constructor(readonly _id: unknown) {}

  toString(): string {
    return `Order ${String(this._id)}`;
  }
}

/** The key for one value, which is the argument `order` and the property `order` of the instance. */
function keyOf(key: Parameters<typeof compileKey>[0], order: unknown): string | undefined {
  const parameters = [{ name: 'order', index: 0, path: [], rest: false }];
  return compileKey(key, { label: 'Orders.pay', parameters }).resolve({ order }, [order])[0];
}

function refusalOf(key: Parameters<typeof compileKey>[0], order: unknown): string {
  try {
    return `no refusal of ${keyOf(key, order)}`;
  } catch (error) {
    if (error instanceof LockKeyError) return error.message;
    throw error;
  }
}

describe('an ObjectId in a key', () => {
  it.each([
    ['order:<order>', id()],
    ['order:<0>', id()],
    ['order:<this.order>', id()],
    ['order:<order._id>', new Order(id())],
    // A reference of Mongoose is an ObjectId, or a document whose id is the hex text.
    ['order:<order.id>', id()],
  ])('is its hex text in %s', (template, value) => {
    expect(keyOf(template, value)).toBe(`order:${HEX}`);
  });

  it('is in lower case when bson has cached another spelling', () => {
    ObjectId.cacheHexString = true;
    try {
      expect(keyOf('order:<order>', new ObjectId(HEX.toUpperCase()))).toBe(`order:${HEX}`);
    } finally {
      ObjectId.cacheHexString = false;
    }
  });

  it('is recognised by the name that bson 4 gives its type', () => {
    const old = Object.defineProperty(id(), '_bsontype', { value: 'ObjectID' });
    expect(keyOf('order:<order>', old)).toBe(`order:${HEX}`);
  });

  it.each([
    [
      'JSON that claims the type',
      JSON.parse(`{"_bsontype":"ObjectId","id":"${HEX}","toHexString":"${HEX}"}`),
    ],
    ['extended JSON', { $oid: HEX }],
    ['an entity with a hex text', { toHexString: () => HEX }],
    ['a hex text of another length', { _bsontype: 'ObjectId', toHexString: () => `${HEX}:1` }],
    ['a copy without its bytes', { _bsontype: 'ObjectId', toHexString: () => Buffer.from(null as never) }],
    ['another type of bson', new Decimal128('1.0')],
  ])('is not mistaken for %s', (_what, value) => {
    expect(() => keyOf('order:<order>', value)).toThrow(LockKeyError);
  });

  it('excludes calls with its text, in methods and in handlers', async () => {
    @Injectable()
    class Orders {
      @DistributedLock('order:<id>', { waitTime: 0 })
      async pay(_: unknown, id: ObjectId | string): Promise<unknown> {
        return id;
      }

      @DistributedLock('order:<id>', { waitTime: 0, normalize: true })
      async cancel(id: ObjectId | string): Promise<unknown> {
        return id;
      }
    }
    @Controller()
    class Carts {
      @Post()
      @UseInterceptors(DistributedLockInterceptor.of('cart:<user._id>'))
      key(): unknown {
        return currentLease()?.key;
      }
    }
    const module = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
      controllers: [Carts],
      providers: [Orders],
    }).compile();
    const app = module.createNestApplication().useGlobalGuards({
      canActivate(context: ExecutionContext) {
        context.switchToHttp().getRequest<{ user: unknown }>().user = { _id: id() };
        return true;
      },
    });
    await app.listen(0, '127.0.0.1');
    try {
      const orders = app.get(Orders);
      const lease = await app.get(LockService).acquire(`order:${HEX}`);
      const busy = { code: 'LOCK_BUSY' };
      await expect(orders.pay(0, id())).rejects.toMatchObject(busy);
      await expect(orders.cancel(id())).rejects.toMatchObject(busy);
      await expect(orders.cancel(HEX.toUpperCase())).rejects.toMatchObject(busy);
      await expect(orders.pay(0, new ObjectId())).resolves.toBeInstanceOf(ObjectId);
      await lease.release();
      expect(await (await fetch(await app.getUrl(), { method: 'POST' })).text()).toBe(`cart:${HEX}`);
    } finally {
      await app.close();
    }
  });
});

describe('the advice for a refused value', () => {
  it.each<[string, unknown]>([
    ['order:<order>', new Order(id())],
    ['order:<0>', { id: HEX }],
    ['order:<this.order>', new Order(id())],
    ['order:<order.id>', { _id: id() }],
    ['order:<order._id>', { id: HEX }],
    ['order:<order._id>', id()],
    ['order:<order.id>', HEX],
  ])('names a placeholder that works, for %s with %p', (template, value) => {
    const [, advised] = /Write (<[^>]+>)/.exec(refusalOf(template, value)) ?? [];
    expect(keyOf(`order:${advised}`, value)).toBe(`order:${HEX}`);
  });

  it('names a key function for an entity', () => {
    expect(refusalOf('order:<order>', new Order(id()))).toContain('use a function as the key');
  });

  it.each([
    [new Order(Buffer.from('a')), 'returns text'],
    [Buffer.from('a'), "toString('hex')"],
    [[id()], 'a list of keys'],
    [Promise.resolve(1), 'Await it'],
  ])('names no property of %p, which has none that works', (value, advice) => {
    const refusal = refusalOf('order:<order>', value);
    expect(refusal).toContain(advice);
    expect(refusal).not.toContain('<order.');
  });

  it.each([undefined, new Date(0), {}])(
    "names no function, which can't see the instance, for %p",
    (value) => {
      expect(refusalOf('order:<this.order>', value)).not.toContain('function');
    },
  );

  it('tells a key function to put its ObjectId into a text', () => {
    expect(refusalOf((order: never) => order, id())).toMatch(/returned an ObjectId.*`order:\$\{id\}`/);
    expect(keyOf((order: ObjectId) => `order:${String(order)}`, id())).toBe(`order:${HEX}`);
  });
});
