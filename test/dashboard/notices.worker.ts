import { NestFactory } from '@nestjs/core';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { openDataSource } from '../support/typeorm/lock-data-source';

/** A process that holds a lock of `typeormLock()` until it ends. Its arguments are the address of the database, and the key. */
async function main([url = '', key = '']: readonly string[]): Promise<void> {
  const module = {
    module: class Server {},
    imports: [LockModule.forRoot({ strategy: typeormLock() })],
    providers: [{ provide: DataSource, useValue: await openDataSource(url) }],
  };
  const application = await NestFactory.createApplicationContext(module, { logger: false });
  await application.get(LockService).acquire(key, { ttl: 600_000 });
  console.log('ready');
}

void main(process.argv.slice(2));
