import { InjectQueue } from '@nestjs/bullmq';
import { Injectable } from '@nestjs/common';
import type { Queue } from 'bullmq';
import { afterCommit, DistributedLock } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';

@Injectable()
export class Parcels {
  constructor(
    private readonly db: DataSource,
    @InjectQueue('orders') private readonly queue: Queue,
  ) {}

  @DistributedLock('parcel:<sku>', { transaction: true })
  async order(sku: string): Promise<void> {
    await this.db.query('INSERT INTO parcel VALUES ($1)', [sku]);
    afterCommit(() => this.queue.add('pack', { sku }));
  }
}
