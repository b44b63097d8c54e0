import type { INestApplication, Provider } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ScheduleModule } from '@nestjs/schedule';
import { LockModule, type LockModuleOptions, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { Browser, Page } from 'playwright-core';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { startPostgres } from '../support/servers/postgres-server';
import { startRedis } from '../support/servers/redis-server';
import type { DatabaseServer } from '../support/typeorm/lock-bench';
import { openDataSource } from '../support/typeorm/lock-data-source';
import { startBrowser } from './browser';

type StrategyName = 'redisLock' | 'sqlLock' | 'typeormLock';

interface Store extends Pick<DatabaseServer, 'url' | 'kill' | 'stop'> {
  restart(options: { keepData: true }): Promise<void>;
}

export const PHONE = { width: 390, height: 800 } as const;

/** Moves the clock of the calls and their history, and no timer. */
export function pass(seconds: number): void {
  const now = jest.isMockFunction(performance.now)
    ? jest.mocked(performance.now).getMockImplementation()
    : undefined;
  const before = now ?? performance.now.bind(performance);
  jest.spyOn(performance, 'now').mockImplementation(() => before() + seconds * 1_000);
}

/** A browser, a store, and the servers of one test. Create it in a `describe`, whose hooks it uses. */
export class DashboardPage {
  page!: Page;
  store!: Store;
  private browser!: Browser;
  private readonly apps: INestApplication[] = [];
  private readonly dataSources: DataSource[] = [];
  private readonly gates: ReturnType<typeof gate>[] = [];
  private readonly calls: Promise<unknown>[] = [];

  constructor(
    private readonly strategy: StrategyName,
    startStore: () => Promise<Store> = strategy === 'redisLock' ? startRedis : startPostgres,
  ) {
    beforeAll(async () => {
      [this.browser, this.store] = await Promise.all([startBrowser(), startStore()]);
    });
    beforeEach(async () => {
      this.page = await this.browser.newPage({ timezoneId: 'UTC' });
      this.page.setDefaultTimeout(60_000);
    });
    afterEach(async () => {
      await this.page.close();
      for (const { open } of this.gates.splice(0)) open();
      await Promise.all(this.calls.splice(0));
      await Promise.all(this.apps.splice(0).map((app) => app.close()));
      // The next test would see the notices for some seconds.
      if (strategy === 'sqlLock')
        await this.sql("DELETE FROM distributed_lock_lease WHERE id LIKE 'notice%'");
      await this.dataSources[0]?.query("DELETE FROM distributed_lock WHERE fenced_by = 'notice'");
      await Promise.all(this.dataSources.splice(0).map((dataSource) => dataSource.destroy()));
      jest.restoreAllMocks();
    });
    afterAll(() => Promise.all([this.browser.close(), this.store.stop()]));
  }

  restartStore(): Promise<void> {
    return this.store.restart({ keepData: true });
  }

  /** Runs a statement on a connection of its own. */
  async sql<Rows>(statement: string): Promise<Rows> {
    const dataSource = await openDataSource(this.store.url);
    return dataSource.query<Rows>(statement).finally(() => dataSource.destroy());
  }

  /** Starts a server with the page and its release button, and at `/viewer` without the button. */
  async start(...providers: Provider[]): Promise<INestApplication> {
    const { url } = this.store;
    if (this.strategy === 'typeormLock') {
      const dataSource = await openDataSource(url);
      this.dataSources.push(dataSource);
      await dataSource.runMigrations();
      providers.push({ provide: DataSource, useValue: dataSource });
    }
    const factories = { redisLock: () => redisLock({ url }), sqlLock: () => sqlLock({ url }), typeormLock };
    return this.startWith(factories[this.strategy](), ...providers);
  }

  startWith(strategy: LockStrategyFactory, ...providers: Provider[]): Promise<INestApplication> {
    return this.startWithOptions({ strategy }, ...providers);
  }

  async startWithOptions(options: LockModuleOptions, ...providers: Provider[]): Promise<INestApplication> {
    const imports = [
      LockModule.forRoot(options),
      LockDashboardModule.forRoot({ guards: 'none', release: true }),
      LockDashboardModule.forRoot({ guards: 'none', path: 'viewer' }),
      ScheduleModule.forRoot(),
    ];
    const module = { module: class Server {}, imports, providers };
    const app = await NestFactory.create(module, { logger: false, abortOnError: false });
    this.apps.push(app);
    await app.listen(0, '127.0.0.1');
    return app;
  }

  async open(app: INestApplication, hash = '', path = 'locks'): Promise<void> {
    await this.page.goto(`${await app.getUrl()}/${path}${hash}`);
  }

  /** Starts a call whose work hangs until `end()`, or the end of the test. `entered` resolves when the work has begun. */
  hang(call: (work: () => Promise<void>) => Promise<unknown>): {
    readonly entered: Promise<void>;
    end(): Promise<unknown>;
  } {
    const [entered, ended] = [gate(), gate()];
    const done = call(() => {
      entered.open();
      return ended.passed;
    }).catch(() => undefined);
    this.gates.push(ended);
    this.calls.push(done);
    const end = (): Promise<unknown> => {
      ended.open();
      return done;
    };
    return { entered: entered.passed, end };
  }

  /** Waits for a headline. */
  headline(name: string | RegExp): Promise<void> {
    return this.page.getByRole('heading', { level: 1, name }).waitFor();
  }

  /** The visible text of an element, in one line. */
  async text(selector: string): Promise<string> {
    return (await this.page.locator(selector).first().innerText()).replace(/\s+/g, ' ');
  }
}
