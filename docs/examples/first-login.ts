import { Injectable, type NestMiddleware } from '@nestjs/common';
import { DistributedLock } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';

@Injectable()
export class FirstLogin implements NestMiddleware {
  constructor(private readonly db: DataSource) {}

  async use(request: { user?: { email: string } }, _response: unknown, next: () => void): Promise<void> {
    if (request.user) await this.createOnce(request.user.email);
    next(); // after the commit
  }

  @DistributedLock('customer:<email>', { transaction: true })
  private async createOnce(email: string): Promise<void> {
    const [known] = await this.db.query('SELECT email FROM customer WHERE email = $1', [email]);
    if (!known) await this.db.query('INSERT INTO customer VALUES ($1)', [email]);
  }
}
