import { ConflictException, type INestApplicationContext, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import * as nestMongoose from '@nestjs/mongoose';
import { type ClientSession, type Model, Schema, Types } from 'mongoose';
import {
  currentLease,
  type Lease,
  LockBusyError,
  LockConfigurationError,
  LockLostError,
  LockNotOwnedError,
  LockService,
  LockTargetNotFoundError,
  StaleLockError,
} from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';
import { DRIVER_OPTIONS, type MongodbServer, startMongodb } from '../support/servers/mongodb-server';
import { type RedisServer, startRedis } from '../support/servers/redis-server';
import { TcpProxy } from '../support/tcp-proxy';
import { metadataOf } from './additions';
import { withUrlsInEnvFile } from './env-file';
import { loaderOf } from './page';

const PAGE = 'docs/orms/mongoose.md';
const BUYERS = 20;
const ITEMS = 5;

type Fenced = <T>(
  model: Pick<Model<unknown>, 'collection' | 'db'>,
  id: Types.ObjectId,
  work: (session: ClientSession) => Promise<T>,
) => Promise<T>;

interface Shop {
  readonly app: INestApplicationContext;
  readonly locks: LockService;
  readonly products: Model<{ stock: number }>;
  readonly sales: Model<{ product: Types.ObjectId; buyer: string }>;
  readonly fenced: Fenced;
  sell(id: Types.ObjectId, buyer: string): Promise<number>;
}

describe('the Mongoose recipe', () => {
  let mongodb: MongodbServer;
  let redis: RedisServer;
  /** Between the first shop and Redis. */
  let network: TcpProxy;
  let first: Shop;
  let second: Shop;
  let id: Types.ObjectId;
  let key: string;
  const pauses: Pause[] = [];
  const environment = { ...process.env };

  beforeAll(async () => {
    mongodb = await startMongodb();
    redis = await startRedis();
    network = await TcpProxy.open(redis);
    first = await startShop(mongodb.url, `redis://127.0.0.1:${network.port}`);
    second = await startShop(mongodb.url, redis.url);
  });
  afterAll(async () => {
    process.env = environment;
    await Promise.all([first.app.close(), second.app.close()]);
    await Promise.all([network.close(), redis.stop(), mongodb.stop()]);
  });

  // Each product begins without the fence's field.
  beforeEach(async () => {
    id = (await second.products.collection.insertOne({ stock: ITEMS })).insertedId;
    key = `product:${id.toHexString()}`;
  });
  afterEach(() => {
    for (const pause of pauses.splice(0)) pause.resume();
    network.speakAgain();
    jest.restoreAllMocks();
  });

  it('sells exactly the stock from two applications', async () => {
    const buy = (shop: Shop, buyer: string): Promise<unknown> =>
      shop
        .sell(id, buyer)
        .catch((error: unknown) => (error instanceof LockBusyError ? buy(shop, buyer) : error));
    const answers = await Promise.all(
      Array.from({ length: BUYERS }, (_, number) => buy(number % 2 === 0 ? first : second, `${number}`)),
    );
    expect(answers.filter((answer) => typeof answer === 'number').sort()).toEqual([0, 1, 2, 3, 4]);
    expect(answers.filter((answer) => answer instanceof ConflictException)).toHaveLength(BUYERS - ITEMS);
    const { stock, buyers } = await stored();
    expect([stock, buyers.length]).toEqual([0, ITEMS]);
  });

  it('stores nothing when the method throws after a write', async () => {
    await expect(first.sell(id, '')).rejects.toThrow(/`buyer` is required/);
    expect(await stored()).toEqual({ stock: ITEMS, buyers: [] });
  });

  it('sells once when the driver retries the transaction', async () => {
    const pause = pauseAfterRead(first);
    const sale = first.sell(id, 'retried');
    await pause.reached();
    await second.products.updateOne({ _id: id }, { $inc: { stock: 10 } });
    pause.resume();
    expect(await sale).toBe(ITEMS + 9);
    expect(await stored()).toEqual({ stock: ITEMS + 9, buyers: ['retried'] });
  });

  it('stores the exact token as a double, hidden from queries', async () => {
    const token = await first.locks.run(key, (lease) =>
      first.fenced(first.products, id, async () => lease.token),
    );
    expect(token).toBeGreaterThan(2 ** 32);
    const filter = { _id: id, 'fence.token': { $type: 'double' } } as const;
    expect(await first.products.collection.findOne(filter)).toMatchObject({ fence: { token } });
    expect(await first.products.findById(id).lean()).toEqual({ _id: id, stock: ITEMS });
  });

  it('rejects a call without a document or without a lock', async () => {
    await expect(first.sell(new Types.ObjectId(), 'none')).rejects.toThrow(LockTargetNotFoundError);
    await expect(first.fenced(first.products, id, async () => 1)).rejects.toThrow(LockNotOwnedError);
  });

  describe('rejects a holder that lost its lock', () => {
    it('when its lease expired and a later holder has sold', async () => {
      const pause = pauseAfterRead(first);
      const late = outcomeOf(first.sell(id, 'late'));
      await pause.reached();
      network.fallSilent();
      await second.locks.run(key, () => second.sell(id, 'next'), { waitTime: Infinity });
      network.speakAgain();
      pause.resume();
      expect(await late).toBeInstanceOf(StaleLockError);
      expect(await stored()).toEqual({ stock: ITEMS - 1, buyers: ['next'] });
    });

    it('when the later holder has only read so far', async () => {
      const late = await loseLock(pauseAfterRead(first), () => first.sell(id, 'late'));
      const pause = pauseAfterRead(second);
      const next = second.sell(id, 'next');
      await pause.reached();
      expect(await late.resume()).toBeInstanceOf(StaleLockError);
      pause.resume();
      await next;
      expect(await stored()).toEqual({ stock: ITEMS - 1, buyers: ['next'] });
    });

    it('when the later holder has rolled back', async () => {
      const late = await loseLock(pauseAfterRead(first), () => first.sell(id, 'late'));
      await expect(second.sell(id, '')).rejects.toThrow(/`buyer` is required/);
      expect(await late.resume()).toBeInstanceOf(StaleLockError);
      expect(await stored()).toEqual({ stock: ITEMS, buyers: [] });
    });

    it('when it paused before its mark', async () => {
      const pause = newPause();
      const late = await loseLock(pause, () =>
        first.locks.run(key, async () => {
          await pause.wait();
          return first.fenced(first.products, id, (session) => addSale(first, 'late', session));
        }),
      );
      await second.sell(id, 'next');
      expect(await late.resume()).toBeInstanceOf(StaleLockError);
      expect(await stored()).toEqual({ stock: ITEMS - 1, buyers: ['next'] });
    });

    it.each([
      ['when both holders write the values that the document has', (shop: Shop) => shop.products],
      ['when a strict schema lacks the fence', strictProducts],
    ])('%s', async (_title, modelOf) => {
      const giveAway = (shop: Shop, buyer: string, pause?: Pause) =>
        shop.locks.run(key, () =>
          shop.fenced(modelOf(shop), id, async (session) => {
            await modelOf(shop).updateOne({ _id: id }, { stock: ITEMS }, { session });
            await pause?.wait();
            await addSale(shop, buyer, session);
          }),
        );
      const pause = newPause();
      const late = await loseLock(pause, () => giveAway(first, 'late', pause));
      await giveAway(second, 'next');
      expect(await late.resume()).toBeInstanceOf(StaleLockError);
      expect(await stored()).toEqual({ stock: ITEMS, buyers: ['next'] });
    });
  });

  it('keeps both sales when a lost holder has written already', async () => {
    const pause = newPause();
    const create = first.sales.create.bind(first.sales) as (...args: unknown[]) => Promise<unknown>;
    const paused = (...args: unknown[]) => pause.wait().then(() => create(...args));
    jest.spyOn(first.sales, 'create').mockImplementationOnce(paused as never);
    const late = await loseLock(pause, () => first.sell(id, 'late'));
    const next = second.sell(id, 'next');
    await eventually('the next mark waits', async () => {
      const filter = { op: 'update', ns: 'lock.products', writeConflicts: { $gt: 0 } };
      const { inprog } = await second.products.db
        .getClient()
        .db('admin')
        .command({ currentOp: 1, ...filter });
      return (inprog as unknown[]).length > 0;
    });
    const error = await late.resume();
    expect(error).toBeInstanceOf(LockLostError);
    expect(error).toMatchObject({ result: ITEMS - 1 });
    expect(await next).toBe(ITEMS - 2);
    expect(await stored()).toEqual({ stock: ITEMS - 2, buyers: ['late', 'next'] });
  });

  it('releases the lock before a transaction around the call commits', async () => {
    await first.products.db.transaction(async (session) => {
      await first.locks.run(key, () => addSale(first, 'uncommitted', session));
      expect(await second.locks.run(key, stored)).toEqual({ stock: ITEMS, buyers: [] });
    });
  });

  it('refuses `transaction: true`', async () => {
    await expect(first.locks.run(key, stored, { transaction: true })).rejects.toThrow(LockConfigurationError);
  });

  async function stored() {
    const { stock } = await second.products.findById(id).orFail();
    const sales = await second.sales.find({ product: id }).sort('buyer');
    return { stock, buyers: sales.map(({ buyer }) => buyer) };
  }

  async function addSale(shop: Shop, buyer: string, session: ClientSession) {
    await shop.sales.create([{ product: id, buyer }], { session });
  }

  function newPause() {
    const pause = new Pause();
    pauses.push(pause);
    return pause;
  }

  /** Pauses the shop's next sale between its read and its first write. */
  function pauseAfterRead({ products }: Shop) {
    const pause = newPause();
    const findById = products.findById.bind(products);
    jest
      .spyOn(products, 'findById')
      .mockImplementationOnce(((wanted: Types.ObjectId) =>
        findById(wanted).post(() => pause.wait())) as never);
    return pause;
  }

  /** Starts a call of the first shop, and releases its lock by force when it has paused. */
  async function loseLock(pause: Pause, call: () => Promise<unknown>) {
    const outcome = outcomeOf(call());
    await pause.reached();
    expect(await second.locks.forceRelease(key)).toBe(true);
    await eventually('the holder knows of its loss', () => pause.lease?.isLost === true);
    return {
      resume() {
        pause.resume();
        return outcome;
      },
    };
  }
});

/** A point at which a holder waits until the test resumes it. */
class Pause {
  /** Of the holder, once it has got here. */
  lease: Lease | undefined;
  resume: () => void = () => undefined;
  private readonly resumed = new Promise<void>((resolve) => (this.resume = resolve));

  wait() {
    this.lease = currentLease();
    return this.resumed;
  }

  reached() {
    return eventually('the holder pauses', () => this.lease !== undefined);
  }
}

async function startShop(mongodbUrl: string, redisUrl: string): Promise<Shop> {
  process.env.MONGODB_URL = mongodbUrl;
  process.env.REDIS_URL = redisUrl;
  const { getModelToken, MongooseModule } = nestMongoose;
  const inJest = {
    forRootAsync: ({ useFactory }: { useFactory: () => object }) =>
      MongooseModule.forRootAsync({ useFactory: () => ({ ...useFactory(), ...DRIVER_OPTIONS }) }),
    forFeature: MongooseModule.forFeature.bind(MongooseModule),
  };
  const load = loaderOf(PAGE, {
    '@nestjs/mongoose': { ...nestMongoose, MongooseModule: inJest },
  });
  const module = { module: class {}, ...(await withUrlsInEnvFile(() => metadataOf(PAGE, load))) };
  const app = await NestFactory.createApplicationContext(module, {
    logger: false,
    abortOnError: false,
  });
  const service = app.get<Pick<Shop, 'sell'>>(load('./products.service').ProductsService as Type);
  const products = app.get<Shop['products']>(getModelToken('Product'));
  const sales = app.get<Shop['sales']>(getModelToken('Sale'));
  await Promise.all([products.init(), sales.init()]);
  return {
    app,
    products,
    sales,
    locks: app.get(LockService),
    fenced: load('./fenced').fenced as Fenced,
    sell: (id, buyer) => service.sell(id, buyer),
  };
}

/** The products, through a schema that drops unknown fields from updates and filters. */
function strictProducts({ products: { db, collection } }: Shop) {
  const schema = new Schema({ stock: Number }, { strict: true, strictQuery: true, autoCreate: false });
  return (db.models['Strict'] ?? db.model('Strict', schema, collection.name)) as Shop['products'];
}

function outcomeOf(call: Promise<unknown>) {
  return call.catch((error: unknown) => error);
}
