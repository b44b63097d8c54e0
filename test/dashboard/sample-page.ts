import { Global, Module, type DynamicModule, type INestApplication } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { LockDashboardModule, type LockDashboardOptions } from 'nestjs-distributed-lock/dashboard';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';
import type {
  LockDetails,
  Overview,
  ReleaseOutcome,
} from '../../libs/lock/src/observe/watch/model/dashboard.types';
import { LOCK, OVERVIEW } from './sample';

/** Shows the page what a test gives it, and records what the page asked for. */
export class SamplePictures implements Pick<LockWatch, 'overview' | 'hasStrategy' | 'lock' | 'release'> {
  readonly searches: (string | undefined)[] = [];
  readonly released: (readonly [key: string, token: number, strategy: string | undefined])[] = [];
  outcome: ReleaseOutcome = 'released';
  private all: Overview = OVERVIEW;
  private one: LockDetails = LOCK;

  show(all: Overview, one = LOCK): void {
    this.all = all;
    this.one = one;
  }

  overview(search?: string): Promise<Overview> {
    this.searches.push(search);
    return Promise.resolve(this.all);
  }

  hasStrategy(): boolean {
    return true;
  }

  lock(): Promise<LockDetails> {
    return Promise.resolve(this.one);
  }

  release(...asked: [key: string, token: number, strategy?: string]): Promise<ReleaseOutcome> {
    const [key, token, strategy] = asked;
    this.released.push([key, token, strategy]);
    return Promise.resolve(this.outcome);
  }
}

/** Replaces `LockModule`. */
@Global()
@Module({})
export class SampleModule {
  static of(pictures: SamplePictures): DynamicModule {
    const providers = [{ provide: LockWatch, useValue: pictures }];
    return { module: SampleModule, providers, exports: [LockWatch] };
  }
}

/** Starts an application that shows the pictures, on a free loopback port. */
export async function startSamplePage(
  pictures: SamplePictures,
  options: LockDashboardOptions,
): Promise<{ readonly app: INestApplication; readonly url: string }> {
  const module = {
    module: class SampleApplication {},
    imports: [SampleModule.of(pictures), LockDashboardModule.forRoot(options)],
  };
  const app = await NestFactory.create(module, { logger: ['error', 'warn'] });
  await app.listen(0, '127.0.0.1');
  return { app, url: `${await app.getUrl()}/${options.path ?? 'locks'}` };
}
