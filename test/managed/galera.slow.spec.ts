import { existsSync } from 'node:fs';
import { Test } from '@nestjs/testing';
import { LockModule } from 'nestjs-distributed-lock';
import { InstallDistributedLock1798156800000, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { freePort } from '../../demo/databases/free-port';
import { notRun } from '../support/not-run';
import { startMariadb } from '../support/servers/mariadb-server';

/** Debian installs it with MariaDB. */
const PROVIDER = '/usr/lib/galera/libgalera_smm.so';
const REFUSAL = {
  code: 'LOCK_CONFIGURATION',
  message: expect.stringMatching(/on a Galera cluster.*lose updates/) as string,
};

it('names Galera each time that the lock table fails to install there', async () => {
  if (!existsSync(PROVIDER)) notRun('Galera is not installed. Get it with: sudo apt-get install galera-4');
  const group = `127.0.0.1:${await freePort()}`;
  const server = await startMariadb({
    args: [
      ...[
        '--binlog-format=ROW',
        '--wsrep-on=ON',
        `--wsrep-provider=${PROVIDER}`,
        '--wsrep-cluster-address=gcomm://',
      ],
      `--wsrep-node-address=${group}`,
      `--wsrep-provider-options=gmcast.listen_addr=tcp://${group};gcache.size=8M`,
    ],
  });
  const migrations = [InstallDistributedLock1798156800000];
  const dataSource = await new DataSource({
    type: 'mariadb',
    url: server.url,
    migrations,
    synchronize: true,
  }).initialize();
  try {
    await expect(dataSource.runMigrations()).rejects.toMatchObject(REFUSAL);
    await expect(dataSource.runMigrations()).rejects.toMatchObject(REFUSAL);
    const app = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: typeormLock() })],
      providers: [{ provide: DataSource, useValue: dataSource }],
    }).compile();
    await expect(app.init()).rejects.toMatchObject(REFUSAL);
  } finally {
    await dataSource.destroy();
    await server.stop();
  }
});
