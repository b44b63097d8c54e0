import { Injectable } from '@nestjs/common';
import { DistributedLock } from 'nestjs-distributed-lock';
import type { DataSource } from 'typeorm';

/** Your provider that opens the data source of a tenant. */
export abstract class Databases {
  abstract of(tenant: string): Promise<DataSource>;
}

@Injectable()
export class TenantInvoices {
  constructor(private readonly databases: Databases) {}

  @DistributedLock('invoices:<tenant>')
  async add(tenant: string): Promise<number> {
    const db = await this.databases.of(tenant);
    return db.transaction(async (manager) => {
      const [{ next }] = await manager.query('SELECT coalesce(max(number), 0) + 1 AS next FROM invoice');
      await manager.query('INSERT INTO invoice (number) VALUES ($1)', [next]);
      return next;
    });
  }
}
