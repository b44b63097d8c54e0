import { Controller, Get, ServiceUnavailableException } from '@nestjs/common';
import { HealthCheck, type HealthCheckResult, HealthCheckService } from '@nestjs/terminus';
import { LockHealthIndicator } from 'nestjs-distributed-lock/terminus';
import { Pool } from 'pg';
import { DataSource } from 'typeorm';

@Controller('health')
export class HealthController {
  // It has its own connection, so that a server with a full pool stays ready.
  private readonly probe: Pool;

  constructor(
    private readonly health: HealthCheckService,
    private readonly locks: LockHealthIndicator,
    db: DataSource,
  ) {
    const { options } = Reflect.get(db.driver, 'master') as Pool; // TypeORM's pool
    this.probe = new Pool({
      ...options,
      password: options.password, // the spread skips it
      max: 1,
      connectionTimeoutMillis: 1_000,
      query_timeout: 1_000,
      idleTimeoutMillis: 60_000,
      allowExitOnIdle: true,
    }).on('error', () => {});
  }

  @Get()
  @HealthCheck()
  async check(): Promise<HealthCheckResult> {
    await this.probe.query('SELECT 1').catch((error: Error) => {
      throw new ServiceUnavailableException(`Database: ${error.message}`);
    });
    return this.health.check([() => this.locks.isHealthy('locks', { timeout: 1_000 })]);
  }
}
