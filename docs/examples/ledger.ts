import { Injectable } from '@nestjs/common';
import { DataSource } from 'typeorm';

export interface Deposit {
  readonly id: string;
  readonly account: number;
  readonly amount: number;
}

@Injectable()
export class Ledger {
  constructor(private readonly dataSource: DataSource) {}

  async book({ id, account, amount }: Deposit): Promise<void> {
    const [last] = await this.dataSource.query<{ balance: number }[]>(
      'SELECT balance FROM booking WHERE account = $1 ORDER BY position DESC LIMIT 1',
      [account],
    );
    await this.dataSource.query(
      'INSERT INTO booking (id, account, balance) VALUES ($1, $2, $3::bigint + $4) ON CONFLICT (id) DO NOTHING',
      [id, account, last?.balance ?? 0, amount], // in JavaScript, 100 + '50' is '10050'
    );
  }
}
