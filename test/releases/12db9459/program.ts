import assert from 'node:assert/strict';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { lockedRow, typeormLock, withLockedRows } from 'nestjs-distributed-lock/typeorm';
import { Column, DataSource, Entity, PrimaryColumn } from 'typeorm';
import { type DatabaseScenes, inApplication, type Scenes } from '../scene';

@Entity('purse')
class Purse {
  @PrimaryColumn('integer') owner!: number;
  @PrimaryColumn('varchar', { length: 3 }) currency!: string;
  @Column('integer') cents!: number;
}

export const SCENES: Scenes = {
  async 'takes the keys of a cart ahead, and releases them'({ redis: [url] }) {
    const imports = [LockModule.forRoot({ strategy: redisLock({ url, takeAhead: true }) })];
    await inApplication({ imports }, async (app) => {
      const locks = app.get(LockService);
      const cart = [1, 2, 3, 4, 5].map((id) => `shelf:${id}`);
      const held = () => Promise.all(cart.map(async (key) => (await locks.inspect(key)).held));
      const lease = await locks.acquire(cart, { ttl: '1m', waitTime: '1m' });
      assert.deepEqual(await held(), Array(5).fill(true));
      await lease.release();
      assert.deepEqual(await held(), Array(5).fill(false));
    });
  },

  async 'supplies a row by its columns without a database'() {
    const { currency } = await withLockedRows(
      (_entity, _id, values) => ({ ...values }),
      () => lockedRow(Purse, { owner: 7, currency: 'EUR' }),
    );
    assert.equal(currency, 'EUR');
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  async 'locks rows by several columns'({ type, url }) {
    const imports = [
      TypeOrmModule.forRoot({ type, url, synchronize: true, autoLoadEntities: true }),
      TypeOrmModule.forFeature([Purse]),
      LockModule.forRoot({
        strategy: typeormLock({ resources: { purse: { entity: Purse, by: ['owner', 'currency'] } } }),
      }),
    ];
    await inApplication({ imports }, async (app) => {
      const purses = app.get(DataSource).getRepository(Purse);
      await purses.insert(['EUR', 'USD'].map((currency) => ({ owner: 7, currency, cents: 100 })));
      const exchange = async () => {
        const from = await lockedRow(Purse, { owner: 7, currency: 'EUR' });
        const to = await lockedRow(Purse, { currency: 'USD' });
        from.cents -= 10;
        to.cents += 11;
        await purses.save([from, to]);
      };
      const keys = ['purse:7:EUR', 'purse:7:USD'];
      await Promise.all([1, 2, 3].map(() => app.get(LockService).run(keys, exchange, { waitTime: '1m' })));
      const stored = await purses.find({ order: { currency: 'ASC' } });
      assert.deepEqual(
        stored.map(({ cents }) => cents),
        [70, 133],
      );
    });
  },
};
