import { Test, type TestingModule } from '@nestjs/testing';
import { LockEvents, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from 'test/support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

describe('the events of an application', () => {
  let server: RedisServer;
  let application: TestingModule;

  beforeEach(async () => {
    server = await startRedis();
    application = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: redisLock({ url: server.url }) })],
    }).compile();
    await application.init();
  });

  afterEach(async () => {
    await application.close();
    await server.stop();
  });

  it('report a failed release when Redis is down', async () => {
    const heard: string[] = [];
    for (const name of ['released', 'releaseFailed'] as const) {
      application.get(LockEvents).on(name, ({ key }) => heard.push(`${name} ${key}`));
    }
    const locks = application.get(LockService);
    await locks.run('stock:1', () => Promise.resolve());
    await locks.run('stock:2', () => server.kill());
    await eventually('both are reported', () => heard.length === 2);
    expect(heard).toEqual(['released stock:1', 'releaseFailed stock:2']);
  });
});
