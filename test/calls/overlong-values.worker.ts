// Prints the name of each call's error. Its test gives it little memory.
import { Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import {
  DistributedLock,
  escapeSegment,
  LockModule,
  memoryLock,
  LockService,
  type LockError,
} from 'nestjs-distributed-lock';

class Ids {
  @DistributedLock('a:<0>')
  async plain(_id: string) {}

  @DistributedLock('a:<0>', { normalize: true })
  async normal(_id: string) {}

  @DistributedLock((id: string) => `a:${id}`)
  async raw(_id: string) {}
}

@Module({ imports: [LockModule.forRoot({ strategy: memoryLock() })], providers: [Ids] })
class App {}

void NestFactory.createApplicationContext(App, { logger: false }).then(async (app) => {
  const [ids, locks, value] = [app.get(Ids), app.get(LockService), ':%é'.repeat(7e6)];
  for (const call of [
    () => ids.plain(value),
    () => ids.normal(value),
    () => ids.raw(value),
    () => locks.run(value, () => undefined),
    () => locks.run(escapeSegment(value.slice(0, 9e6)), () => undefined),
  ])
    await call().catch(({ name }: LockError) => console.log(name));
  await app.close();
});
