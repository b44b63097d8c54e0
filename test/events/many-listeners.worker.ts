/** An import emits one event per row to a listener with its key. Prints how the import has ended, and what it has stored. */
import { setImmediate } from 'node:timers/promises';
import { Inject, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';

const [url, events, payload] = process.argv.slice(2);
if (!url) throw new Error('The first argument must be the address of PostgreSQL.');
const dataSource = new DataSource({ type: 'postgres', url });

class Imports {
  heard = 0;
  @Inject(EventEmitter2) private readonly emitter!: EventEmitter2;

  @DistributedLock('catalog')
  async run(rows: number): Promise<void> {
    await dataSource.query('INSERT INTO imported VALUES (1)');
    for (let id = 0; id < rows; id += 1) {
      this.emitter.emit('imported', { id, cells: Array.from({ length: Number(payload) }, () => id) });
      if (id % 100 === 0) await setImmediate();
    }
  }

  // On a busy machine, the import may run for longer than a listener waits by default.
  @OnEvent('imported')
  @DistributedLock('catalog', { waitTime: '10m' })
  async listen(_row: object): Promise<void> {
    this.heard += 1;
  }
}

@Module({
  imports: [
    LockModule.forRoot({ strategy: typeormLock(), defaults: { ttl: '5m' } }),
    EventEmitterModule.forRoot(),
  ],
  providers: [Imports, { provide: DataSource, useValue: dataSource }],
})
class Catalog {}

async function main(): Promise<void> {
  await dataSource.initialize();
  await dataSource.query('DROP TABLE IF EXISTS imported; CREATE TABLE imported (id int)');
  const app = await NestFactory.createApplicationContext(Catalog, { logger: false });
  const imports = app.get(Imports);
  const importRows = async (rows: number) => {
    const end = await imports.run(rows).then(() => 'done', String);
    const stored = await dataSource.query<unknown[]>('SELECT * FROM imported');
    return { end, heard: imports.heard, stored: stored.length };
  };
  console.log(JSON.stringify([await importRows(Number(events)), await importRows(100)]));
  await app.close();
  await dataSource.destroy();
}

void main();
