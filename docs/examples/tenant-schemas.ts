import { Injectable } from '@nestjs/common';
import { DataSource, type TransactionStartEvent } from 'typeorm';
import { tenant } from './tenant.js';

@Injectable()
export class TenantSchemas {
  constructor(db: DataSource) {
    db.subscribers.push(this);
  }

  async afterTransactionStart({ queryRunner }: TransactionStartEvent): Promise<void> {
    const schema = tenant.getStore() ?? 'public';
    await queryRunner.query("SELECT set_config('search_path', quote_ident($1) || ', public', true)", [
      schema,
    ]);
  }
}
