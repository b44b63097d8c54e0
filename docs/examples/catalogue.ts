import { Injectable } from '@nestjs/common';
import { DistributedLock } from 'nestjs-distributed-lock';

@Injectable()
export class Catalogue {
  private readonly prices = new Map<string, number>(); // yours are in a database

  @DistributedLock('catalogue', { shared: true })
  async export(write: (line: string) => Promise<void>): Promise<void> {
    for (const [article, price] of this.prices) await write(`${article}: ${price}`);
  }

  @DistributedLock('catalogue')
  async import(prices: AsyncIterable<readonly [string, number]>): Promise<void> {
    const all: (readonly [string, number])[] = [];
    for await (const price of prices) all.push(price); // first, because a lock undoes nothing if this fails
    if (all.length === 0) throw new Error('The list is empty.');
    this.prices.clear();
    for (const [article, price] of all) this.prices.set(article, price);
  }
}
