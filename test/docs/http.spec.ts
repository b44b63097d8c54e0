import { Catch, Controller, Get, Param, type INestApplication, type Type } from '@nestjs/common';
import { BaseExceptionFilter } from '@nestjs/core';
import { Test } from '@nestjs/testing';
import { DistributedLock } from 'nestjs-distributed-lock';
import { LockTestingModule, TestLocks } from 'nestjs-distributed-lock/testing';
import { eventually } from '../support/eventually';
import { metadataOf } from './additions';
import { loaderOf } from './page';

/** Answers as Sentry's filter does, which is no dependency of this project. */
@Catch()
class SentryGlobalFilter extends BaseExceptionFilter {}

@Controller()
class Shop {
  @Get(':id')
  @DistributedLock('stock:<id>')
  buy(@Param('id') id: string): Promise<string> {
    return Promise.resolve(id);
  }
}

describe('the filter beside Sentry', () => {
  const locks = new TestLocks();
  const reported: unknown[] = [];
  let app: INestApplication;

  beforeAll(async () => {
    const { ErrorsModule } = loaderOf('docs/http.md', {
      '@sentry/nestjs': { captureException: (error: unknown) => reported.push(error) },
      '@sentry/nestjs/setup': { SentryGlobalFilter },
    })('./errors.module');
    const imports = [ErrorsModule as Type, LockTestingModule.forTest({ locks })];
    app = (
      await Test.createTestingModule({ imports, controllers: [Shop] }).compile()
    ).createNestApplication();
    await app.listen(0, '127.0.0.1');
  });
  afterAll(() => app.close());

  it('keeps the statuses, and reports an outage but no busy lock', async () => {
    locks.makeBusy('stock:1');
    expect((await fetch(`${await app.getUrl()}/1`)).status).toBe(423);
    locks.makeUnavailable();
    expect((await fetch(`${await app.getUrl()}/2`)).status).toBe(503);
    expect(reported).toMatchObject([{ code: 'LOCK_UNAVAILABLE' }]);
  });
});

it('answers 409 for a timer that a lost lock has cancelled', async () => {
  const locks = new TestLocks();
  const { controllers } = metadataOf('docs/http.md', loaderOf('docs/http.md'));
  const imports = [LockTestingModule.forTest({ locks })];
  const app = (await Test.createTestingModule({ imports, controllers }).compile()).createNestApplication();
  await app.listen(0, '127.0.0.1');
  const answer = fetch(`${await app.getUrl()}/exports`, { method: 'POST' });
  await eventually('the lock is held', () => locks.isHeld('export'));
  await locks.makeLost('export');
  const { status } = await answer;
  await app.close();
  expect(status).toBe(409);
});
