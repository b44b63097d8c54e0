import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startMariadb } from '../support/servers/mariadb-server';
import { startPostgres } from '../support/servers/postgres-server';
import { TcpProxy } from '../support/tcp-proxy';

describe.each([
  ['postgres', startPostgres],
  ['mariadb', startMariadb],
] as const)('an application whose %s hangs', (type, startServer) => {
  // The limits of the lock and the driver are longer than that of the test.
  it.each(['first', 'last'])('shuts down if it imports TypeOrmModule %s', async (place) => {
    const server = await startServer();
    const proxy = await TcpProxy.open(server);
    const url = Object.assign(new URL(server.url), { port: proxy.port }).href;
    const imports = [
      TypeOrmModule.forRoot({ type, url, synchronize: true, extra: { connectTimeout: 600_000 } }),
      LockModule.forRoot({
        strategy: typeormLock(),
        shutdownTimeout: 0,
        defaults: { ttl: '10m', waitTime: '10m' },
      }),
    ];
    const app = await Test.createTestingModule({
      imports: place === 'first' ? imports : imports.reverse(),
    }).compile();
    const locks = (await app.init()).get(LockService);
    const lease = await locks.acquire('held');
    const { opened } = proxy;
    proxy.fallSilent();
    void lease.run(() => app.get(DataSource).query('SELECT 1')).catch(() => undefined);
    const calls = Promise.allSettled(['a', 'b', 'c'].map((key) => locks.acquire(key)));
    await eventually('a call logs in', () => proxy.opened > opened);

    await app.close();
    expect(await calls).toMatchObject(Array(3).fill({ status: 'rejected' }));
    await proxy.close();
    await server.stop();
  });
});
