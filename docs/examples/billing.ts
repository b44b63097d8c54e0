import { Injectable } from '@nestjs/common';
import { DistributedLock, LockError } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';

@Injectable()
export class Billing {
  constructor(private readonly db: DataSource) {}

  async pay(id: number, charge: () => Promise<void>): Promise<void> {
    await this.db.query('INSERT INTO attempt VALUES ($1)', [id]); // before the lock, so no rollback undoes it
    try {
      await this.payOnce(id, charge);
    } catch (error) {
      if (error instanceof LockError) throw error; // another call may be paying
      await this.db.query("UPDATE shop_order SET status = 'failed' WHERE id = $1 AND status = 'open'", [id]);
      throw error;
    }
  }

  @DistributedLock('order:<id>', { transaction: true })
  private async payOnce(id: number, charge: () => Promise<void>): Promise<void> {
    const [{ status }] = await this.db.query('SELECT status FROM shop_order WHERE id = $1', [id]);
    if (status !== 'open' && status !== 'failed') return; // already paid
    await this.db.query("UPDATE shop_order SET status = 'paid' WHERE id = $1", [id]);
    await charge(); // no rollback undoes this, so send an idempotency key
  }
}
