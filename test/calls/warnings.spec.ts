import { Injectable, Module, type LoggerService, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { WebSocketGateway } from '@nestjs/websockets';
import {
  DistributedLock,
  LockModule,
  memoryLock,
  LockService,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';

/** The lines that the application logged, in one list. */
class LogLines implements LoggerService {
  readonly warnings: string[] = [];

  warn(line: string, context?: string): void {
    if (context === 'DistributedLock') this.warnings.push(line);
  }

  log(): void {}
  error(): void {}
}

@Injectable()
class Shop {
  @DistributedLock('order:<id>')
  async place(id: number): Promise<void> {
    await this.takeFromStock(id);
  }

  @DistributedLock('stock:<id>')
  async takeFromStock(id: number): Promise<void> {
    await Promise.resolve(id);
  }

  @DistributedLock('stock:<0>')
  async move(_from: number, to: number): Promise<void> {
    await this.takeFromStock(to);
  }

  @DistributedLock(['stock:<id>', 'shelf:<id>'])
  async refill(id: number): Promise<void> {
    await this.cancel(id);
  }

  @DistributedLock(['order:<id>', 'parcel:<id>'])
  async cancel(id: number): Promise<void> {
    await Promise.resolve(id);
  }

  @DistributedLock('slow:<id>', { waitTime: 2_000 })
  async slow(id: string): Promise<void> {
    await Promise.resolve(id);
  }
}

async function start(environment: string, shop: Type = Shop) {
  @Module({ imports: [LockModule.forRoot({ strategy: memoryLock() })], providers: [shop] })
  class App {}
  const logger = new LogLines();
  const before = process.env['NODE_ENV'];
  process.env['NODE_ENV'] = environment;
  try {
    const app = await NestFactory.createApplicationContext(App, { logger, abortOnError: false });
    return { app, shop: app.get(Shop), warnings: logger.warnings };
  } finally {
    process.env['NODE_ENV'] = before;
  }
}

describe('an application warns', () => {
  it('once, with both stacks, of locks that are taken in opposite orders', async () => {
    const { app, shop, warnings } = await start('development');
    await placesAnOrder(shop);
    await shop.move(1, 2);
    expect(warnings).toEqual([]);
    await refillsTheShelf(shop);
    await placesAnOrder(shop);
    await refillsTheShelf(shop);
    await app.close();

    const [warning, ...others] = warnings;
    expect(others).toEqual([]);
    expect(warning).toMatch(/^"stock" and "order" are locked in opposite orders/);
    expect(warning).toMatch(/"order" inside "stock": Shop\.cancel/);
    expect(warning).toMatch(/"stock" inside "order": Shop\.takeFromStock/);
    // The warning names both places in the user's own code, and none in ours.
    expect(warning?.match(/warnings\.spec\.ts/g)?.length).toBeGreaterThanOrEqual(2);
    expect(warning).not.toMatch(/libs\/lock\/src/);
  });

  it('not of the order of locks in production, because it costs time', async () => {
    const { app, shop, warnings } = await start('production');
    await placesAnOrder(shop);
    await refillsTheShelf(shop);
    await app.close();
    expect(warnings).toEqual([expect.stringContaining('In production')]);
  });

  it("after half the wait time, without the id and without another holder's name", async () => {
    const { app, shop, warnings } = await start('production');
    const lease = await app.get(LockService).acquire('slow:secret');
    const waiting = [shop.slow('secret'), shop.slow('secret'), shop.slow('secret')];
    await eventually('the warning', () => warnings.length === 2);
    await lease.release();
    await Promise.all(waiting);
    await app.close();
    expect(warnings[1]).toMatch(
      /^Shop\.slow has waited \d+\.\d s for slow:<id>, 3 in the queue, held by process \d+ .*move slow work out of the locked method/,
    );
  });
});

describe('the start', () => {
  async function warningsOf(providers: Type[], settings: LockModuleSettings = {}): Promise<string[]> {
    @Module({
      imports: [LockModule.forRootAsync({ useFactory: () => ({ strategy: memoryLock(), ...settings }) })],
      providers,
    })
    class App {}
    const logger = new LogLines();
    await (await NestFactory.createApplicationContext(App, { logger, abortOnError: false })).close();
    return logger.warnings;
  }

  it.each([
    ['30', 1],
    ['"30"', 1],
    [3_600, 1],
    ['300ms', 0],
    ['30s', 0],
    [30_000, 0],
    ['', 0],
  ])('gives holdAtMost: %j %i warnings per setting', async (holdAtMost, count) => {
    class Imports {
      @DistributedLock('import', { holdAtMost, waitTime: 30 })
      async run(): Promise<void> {}
    }
    const about = (where: string): unknown[] =>
      Array(count).fill(expect.stringContaining(`${where} has holdAtMost: 3`));
    expect(await warningsOf([Imports, class extends Imports {}])).toEqual(about('Imports.run'));
    expect(await warningsOf([Shop], { defaults: { holdAtMost } })).toEqual(about('({ defaults })'));
  });

  it('warns only of the gateway whose hook runs without the lock of its parent', async () => {
    class Presence {
      @DistributedLock('presence')
      async handleConnection(): Promise<void> {}
    }
    @WebSocketGateway()
    class Inherits extends Presence {}
    @WebSocketGateway()
    class CallsParent extends Presence {
      override async handleConnection(): Promise<void> {
        await super.handleConnection();
      }
    }
    @WebSocketGateway()
    class Replaces extends Presence {
      override async handleConnection(): Promise<void> {}
    }
    for (let round = 0; round < 2; round += 1)
      expect(await warningsOf([Inherits, CallsParent, Replaces])).toEqual([
        expect.stringMatching(/^Replaces.handleConnection overrides/),
      ]);
  });
});

async function placesAnOrder(shop: Shop): Promise<void> {
  await shop.place(1);
}

async function refillsTheShelf(shop: Shop): Promise<void> {
  await shop.refill(1);
}
