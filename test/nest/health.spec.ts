import { Controller, Get, Inject, Injectable, Module, type INestApplication } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { HealthCheck, HealthCheckService, TerminusModule } from '@nestjs/terminus';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockStrategyProvider, memoryLock } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { LockHealthIndicator } from 'nestjs-distributed-lock/terminus';
import { InstallDistributedLock1798156800000, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { Masters } from '../support/masters';
import { startPostgres } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';

jest.setTimeout(120_000);

@Controller('health')
class HealthController {
  constructor(
    @Inject(HealthCheckService) private readonly health: HealthCheckService,
    @Inject(LockHealthIndicator) private readonly locks: LockHealthIndicator,
  ) {}

  @Get()
  @HealthCheck()
  check() {
    // Long enough for a busy machine. With an unavailable Redis the check fails at once.
    return this.health.check([() => this.locks.isHealthy('locks', { timeout: 5_000 })]);
  }
}

describe('the health of every strategy, asked over HTTP', () => {
  let redis: RedisServer;
  let postgres: SharedServer;
  let masters: Masters;
  let app: INestApplication;

  beforeAll(async () => {
    [redis, postgres, masters] = await Promise.all([startRedis(), sharedPostgres(), Masters.start(3)]);

    @Module({
      imports: [
        TerminusModule.forRoot({ logger: false }),
        TypeOrmModule.forRoot({
          type: 'postgres',
          url: postgres.url,
          migrations: [InstallDistributedLock1798156800000],
          migrationsRun: true,
        }),
        LockModule.forRoot({
          strategy: memoryLock(),
          strategies: {
            redis: redisLock({ url: redis.url }),
            database: typeormLock(),
            quorum: quorumLock({ nodes: masters.urls }),
          },
        }),
      ],
      controllers: [HealthController],
      providers: [LockHealthIndicator],
    })
    class App {}
    app = await NestFactory.create(App, { logger: false, abortOnError: false });
    await app.listen(0, '127.0.0.1');
  });
  afterAll(async () => {
    await app?.close();
    await Promise.all([redis?.stop(), postgres?.stop(), masters?.stop()]);
  });

  const check = async (): Promise<{ readonly status: number; readonly locks: Record<string, string> }> => {
    const answer = await fetch(`${await app.getUrl()}/health`);
    const { details } = (await answer.json()) as { details: { locks: Record<string, string> } };
    return { status: answer.status, locks: details.locks };
  };

  it('stays up while several ask at once', async () => {
    const answers = await Promise.all(Array.from({ length: 5 }, check));
    expect(answers.map(({ status }) => status)).toEqual(Array(5).fill(200));
  });

  it('names the strategies whose store does not answer', async () => {
    const answered = expect.stringMatching(/^answered in \d+ ms$/) as unknown;
    expect(await check()).toEqual({
      status: 200,
      locks: { status: 'up', default: answered, redis: answered, database: answered, quorum: answered },
    });

    // A majority of the masters is enough.
    await masters.servers[0]?.kill();
    await redis.kill();
    expect(await check()).toEqual({
      status: 503,
      locks: {
        status: 'down',
        default: answered,
        redis: expect.stringMatching(/^down: The lock store is unavailable/) as unknown,
        database: answered,
        quorum: answered,
      },
    });
  });
});

it('gives each of several checks at once its own timeout', async () => {
  const redis = await startRedis();
  @Module({
    imports: [
      TerminusModule.forRoot({ logger: false }),
      LockModule.forRoot({ strategy: redisLock({ url: redis.url }) }),
    ],
    providers: [LockHealthIndicator],
  })
  class App {}
  const app = await NestFactory.createApplicationContext(App, { logger: false, abortOnError: false });
  const check = async (timeout: number): Promise<string | undefined> =>
    (await app.get(LockHealthIndicator).isHealthy('locks', { timeout })).locks.status;
  try {
    redis.pause();
    const [quick, patient] = [check(500), check(60_000)];
    expect(await quick).toBe('down');
    expect(await check(500)).toBe('down');
    redis.resume();
    expect(await patient).toBe('up');
  } finally {
    redis.resume();
    await app.close();
    await redis.stop();
  }
});

it('says that a paused database is down, to all who ask at once', async () => {
  const postgres = await startPostgres();
  @Module({
    imports: [
      TypeOrmModule.forRoot({
        type: 'postgres',
        url: postgres.url,
        migrations: [InstallDistributedLock1798156800000],
        migrationsRun: true,
      }),
      TerminusModule.forRoot({ logger: false }),
      LockModule.forRoot({ strategy: typeormLock() }),
    ],
    providers: [LockHealthIndicator],
  })
  class App {}
  const app = await NestFactory.createApplicationContext(App, { logger: false, abortOnError: false });
  const check = async (timeout = 500): Promise<string | undefined> =>
    (await app.get(LockHealthIndicator).isHealthy('locks', { timeout })).locks.status;
  try {
    expect(await check(60_000)).toBe('up');
    postgres.pause();
    expect(await Promise.all([check(), check(), check()])).toEqual(['down', 'down', 'down']);
  } finally {
    postgres.resume();
    await app.close();
    await postgres.stop();
  }
});

it('gives a subclass of the indicator its own dependencies', async () => {
  class Region {}

  @Injectable()
  class RegionalIndicator extends LockHealthIndicator {
    constructor(
      health: object,
      strategies: LockStrategyProvider,
      readonly region: Region,
    ) {
      super(health, strategies);
    }
  }

  @Module({
    imports: [TerminusModule.forRoot({ logger: false }), LockModule.forRoot({ strategy: memoryLock() })],
    providers: [Region, RegionalIndicator],
  })
  class Application {}

  const app = await NestFactory.createApplicationContext(Application, { logger: false, abortOnError: false });
  const indicator = app.get(RegionalIndicator);
  const { locks } = await indicator.isHealthy('locks', { timeout: 60_000 }).finally(() => app.close());
  expect([indicator.region instanceof Region, locks.status]).toEqual([true, 'up']);
});
