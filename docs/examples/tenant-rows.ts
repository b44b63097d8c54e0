import { Injectable } from '@nestjs/common';
import { DataSource, type TransactionStartEvent } from 'typeorm';
import { tenant } from './tenant.js';

@Injectable()
export class TenantRows {
  constructor(db: DataSource) {
    db.subscribers.push(this);
  }

  async afterTransactionStart({ queryRunner }: TransactionStartEvent): Promise<void> {
    await queryRunner.query("SELECT set_config('app.tenant', $1, true)", [tenant.getStore() ?? '']);
  }
}
