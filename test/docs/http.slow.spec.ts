import {
  Catch,
  Controller,
  Get,
  HttpException,
  InternalServerErrorException,
  Param,
  type INestApplication,
  type Type,
} from '@nestjs/common';
import { BaseExceptionFilter } from '@nestjs/core';
import { Test } from '@nestjs/testing';
import { DistributedLock, LockError } from 'nestjs-distributed-lock';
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

async function listen(
  locks: TestLocks,
  controllers: Type[],
  modules: Type[] = [],
): Promise<INestApplication> {
  const imports = [...modules, LockTestingModule.forTest({ locks })];
  const app = (await Test.createTestingModule({ imports, controllers }).compile()).createNestApplication();
  await app.listen(0, '127.0.0.1');
  return app;
}

describe('the filter beside Sentry', () => {
  const locks = new TestLocks();
  const reported: unknown[] = [];
  let app: INestApplication;

  beforeAll(async () => {
    const { ErrorsModule } = loaderOf('docs/guides/http.md', {
      '@sentry/nestjs': { captureException: (error: unknown) => reported.push(error) },
      '@sentry/nestjs/setup': { SentryGlobalFilter },
    })('./errors.module');
    app = await listen(locks, [Shop], [ErrorsModule as Type]);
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

it('hides a busy lock behind a catch, unless that rethrows it or whenBusy answers', async () => {
  const hide = (error: unknown) =>
    Promise.reject(error instanceof HttpException ? error : new InternalServerErrorException());
  @Controller()
  class Sales {
    @Get('hidden')
    hidden() {
      return this.sell().catch(hide);
    }

    @Get('rethrown')
    rethrown() {
      return this.sell().catch((error) => (error instanceof LockError ? Promise.reject(error) : hide(error)));
    }

    @Get('answered')
    answered() {
      return this.sellOrAnswer().catch(hide);
    }

    @DistributedLock('stock')
    async sell(): Promise<void> {}

    @DistributedLock('stock', { whenBusy: () => Promise.reject(new HttpException('Try again.', 423)) })
    async sellOrAnswer(): Promise<void> {}
  }
  const locks = new TestLocks();
  const app = await listen(locks, [Sales]);
  locks.makeBusy();
  const url = await app.getUrl();
  const answers = await Promise.all(
    ['hidden', 'rethrown', 'answered'].map((path) => fetch(`${url}/${path}`)),
  );
  await app.close();
  expect(answers.map(({ status }) => status)).toEqual([500, 423, 423]);
});

it('answers 409 for a timer that a lost lock has cancelled', async () => {
  const locks = new TestLocks();
  const { controllers } = metadataOf('docs/guides/http.md', loaderOf('docs/guides/http.md'));
  const app = await listen(locks, controllers);
  const answer = fetch(`${await app.getUrl()}/exports`, { method: 'POST' });
  await eventually('the lock is held', () => locks.isHeld('export'));
  await locks.makeLost('export');
  const { status } = await answer;
  await app.close();
  expect(status).toBe(409);
});
