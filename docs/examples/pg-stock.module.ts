import { ConflictException, Injectable, Module } from '@nestjs/common';
import { dataLayerTransactions, DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { Database } from './database.js';

@Injectable()
export class StockService {
  constructor(private readonly database: Database) {}

  @DistributedLock('stock:<id>', { transaction: true })
  async decrease(id: number): Promise<void> {
    const { rows } = await this.database.query<{ quantity: number }>(
      'SELECT quantity FROM stock WHERE id = $1',
      [id],
    );
    const quantity = rows[0]?.quantity ?? 0;
    if (quantity < 1) throw new ConflictException('Sold out.');
    await this.database.query('UPDATE stock SET quantity = $1 WHERE id = $2', [quantity - 1, id]);
  }
}

@Module({
  imports: [
    LockModule.forRootAsync({
      useFactory: () => ({
        strategy: redisLock({ url: process.env['REDIS_URL'] }),
        transactions: dataLayerTransactions((nest, name) => {
          if (name !== undefined) throw new Error(`There is no database "${name}".`);
          return nest.get<Database>(Database).layer;
        }),
      }),
    }),
  ],
  providers: [Database, StockService],
  exports: [StockService],
})
export class StockModule {}
