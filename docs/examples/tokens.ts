import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable } from '@nestjs/common';
import { DistributedLock, outsideLocks } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';

const READ = `SELECT *, expires > now() + '1 minute' AS fresh FROM oauth WHERE id = $1`;
const WRITE = 'UPDATE oauth SET access = $2, refresh = $3, expires = now() + $4 WHERE id = $1';

@Injectable()
export class Tokens {
  constructor(private readonly db: DataSource) {}

  async get(id: string): Promise<string> {
    const [row] = await this.db.query(READ, [id]);
    return row.fresh ? row.access : outsideLocks(() => this.refresh(id));
  }

  @DistributedLock('oauth:<id>', { waitTime: '30s' })
  private async refresh(id: string): Promise<string> {
    const [row] = await this.db.query(READ, [id]);
    if (row.fresh) return row.access;
    const response = await fetch(`${process.env['TOKEN_URL']}`, {
      method: 'POST', // add your client's credentials
      body: new URLSearchParams({ grant_type: 'refresh_token', refresh_token: row.refresh }),
      signal: AbortSignal.timeout(20_000),
    });
    if (!response.ok) throw new Error(`The refresh got status ${response.status}.`);
    const token = (await response.json()) as Record<string, string>;
    if (!token.access_token) throw new Error(`The refresh failed: ${token.error}`); // despite status 200
    await this.store([
      id,
      token.access_token,
      token.refresh_token ?? row.refresh,
      token.expires_in ?? 3600, // seconds; if your provider sends none, put its documented lifetime here
    ]);
    return token.access_token;
  }

  /** The old refresh token is used up, so outlast a restart of the database. */
  private async store(values: unknown[], attempts = 60): Promise<void> {
    try {
      await this.db.query(WRITE, values);
    } catch (error) {
      if (attempts === 1) throw error;
      await sleep(1_000);
      await this.store(values, attempts - 1);
    }
  }
}
