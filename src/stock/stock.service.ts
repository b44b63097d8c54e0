import { Injectable, NotFoundException } from '@nestjs/common';
import { InjectRepository } from '@nestjs/typeorm';
import { afterCommit, DistributedLock } from 'nestjs-distributed-lock';
import { Repository } from 'typeorm';
import { ReceiptsService } from './receipts.service.js';
import { SoldOutException } from './sold-out.exception.js';
import { StockOrder } from './stock-order.entity.js';
import { Stock } from './stock.entity.js';

@Injectable()
export class StockService {
  constructor(
    @InjectRepository(Stock) private readonly stocks: Repository<Stock>,
    @InjectRepository(StockOrder) private readonly orders: Repository<StockOrder>,
    private readonly receipts: ReceiptsService,
  ) {}

  async find(id: number): Promise<Stock> {
    const stock = await this.stocks.findOneBy({ id });
    if (!stock) throw new NotFoundException(`There is no stock ${id}`);
    return stock;
  }

  /** Reads, checks and writes. Only the lock keeps two buyers from getting the last item. */
  @DistributedLock('stock:<id>', { transaction: true })
  async order(id: number, quantity: number): Promise<StockOrder> {
    const stock = await this.find(id);
    if (stock.quantity < quantity) throw new SoldOutException(stock, quantity);
    stock.quantity -= quantity;
    await this.stocks.save(stock);
    const order = await this.orders.save({ stockId: id, quantity });
    // No receipt for an order that is rolled back, and the next buyer doesn't wait while it is sent.
    afterCommit(() => this.receipts.send(order));
    return order;
  }

  /** A flash sale: the buyers that wait share one run. So "sold out" is a result, because an error would fail them all. */
  @DistributedLock('stock:<id>', { transaction: true, batch: 100 })
  async orderTogether(id: number, quantities: number[]): Promise<(StockOrder | SoldOutException)[]> {
    const stock = await this.find(id);
    const results = quantities.map((quantity) => {
      if (stock.quantity < quantity) return new SoldOutException(stock, quantity);
      stock.quantity -= quantity;
      return this.orders.create({ stockId: id, quantity });
    });
    await this.stocks.save(stock);
    const orders = await this.orders.save(results.filter((result) => result instanceof StockOrder));
    for (const order of orders) afterCommit(() => this.receipts.send(order));
    return results;
  }
}
