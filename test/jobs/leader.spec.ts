import { once } from 'node:events';
import {
  Controller,
  Inject,
  Injectable,
  Scope,
  SetMetadata,
  type ModuleMetadata,
  type Provider,
} from '@nestjs/common';
import { Cron } from '@nestjs/schedule';
import { Test, type TestingModule, type TestingModuleBuilder } from '@nestjs/testing';
import {
  currentLease,
  DistributedLock,
  Leader,
  LockConfigurationError,
  LockEvents,
  LockModule,
  LockService,
  LockStrategyProvider,
  memoryLock,
  type Lease,
  type LockEventMap,
  type LockModuleSettings,
} from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { NEVER } from 'rxjs';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { TcpProxy } from '../support/tcp-proxy';

type Work = (signal: AbortSignal, lease: Lease) => unknown;

@Injectable()
class Feed {
  readonly signals: AbortSignal[] = [];
  work: Work = () => undefined;

  get isLeader(): boolean {
    return this.signals.at(-1)?.aborted === false;
  }

  @Leader('feed', { retryDelay: 1 })
  listen(signal: AbortSignal, lease: Lease): unknown {
    this.signals.push(signal);
    return this.work(signal, lease);
  }
}

describe('@Leader', () => {
  const apps: TestingModule[] = [];
  const log: string[] = [];
  let postgres: SharedServer;

  beforeAll(async () => (postgres = await sharedPostgres()));
  afterEach(async () => {
    await Promise.all(apps.splice(0).map((app) => app.close()));
    log.length = 0;
  });
  afterAll(() => postgres.stop());

  function builderOf(settings: LockModuleSettings = {}, parts: ModuleMetadata = {}): TestingModuleBuilder {
    const note = (line: string, error?: unknown): void =>
      void log.push(error instanceof Error ? `${line} ${error.message}` : line);
    return Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock(), ...settings })],
      providers: [Feed],
      ...parts,
    }).setLogger({ log: note, warn: note, error: note });
  }

  async function start(builder = builderOf(), work?: Work): Promise<TestingModule> {
    const app = await builder.compile();
    if (work !== undefined) app.get(Feed).work = work;
    apps.push(await app.init());
    return app;
  }

  const startWith = (...providers: Provider[]): Promise<TestingModule> => start(builderOf({}, { providers }));
  const onDatabase = (settings: LockModuleSettings = {}, url = postgres.url): TestingModuleBuilder =>
    builderOf({ strategy: sqlLock({ url }), ...settings });
  const untilTerm = (app: TestingModule, term = 1): Promise<void> =>
    eventually(`term ${term}`, () => app.get(Feed).signals.length === term && app.get(Feed).isLeader);
  const untilFollower = (leader: TestingModule): Promise<void> =>
    eventually(
      'another one waits',
      async () => (await leader.get(LockService).inspect('feed')).waiters.length > 0,
    );

  describe('in the life cycle', () => {
    it('leads after its method has returned, while others start and wait', async () => {
      const first = await start(onDatabase());
      await untilTerm(first);
      const others = [await start(onDatabase()), await start(onDatabase())];
      await untilFollower(first);
      expect([first, ...others].map((app) => app.get(Feed).signals.length)).toEqual([1, 0, 0]);
      expect(first.get(Feed).isLeader).toBe(true);
    });

    it('begins no leadership after the first onModuleDestroy', async () => {
      const first = await start(onDatabase());
      await untilTerm(first);
      const slow = {
        async onModuleDestroy(): Promise<void> {
          await first.close();
          const locks = follower.get(LockService);
          await locks.lead('other', work);
          // A follower that still applied would have the lock before this call, because it has waited longer.
          await locks.run('feed', () => undefined);
        },
      };
      const work = jest.fn(() => Promise.resolve());
      const providers = [Feed, { provide: 'slow', useValue: slow }];
      const follower = await start(builderOf({ strategy: sqlLock({ url: postgres.url }) }, { providers }));
      const leading = follower.get(LockService).lead('feed', work);
      await untilFollower(first);
      apps.length = 0;
      await follower.close();
      await leading;
      expect(follower.get(Feed).signals).toEqual([]);
      expect(work).not.toHaveBeenCalled();
    });

    it('is called after every onModuleInit', async () => {
      let isReady = false;
      const slow = {
        async onModuleInit(): Promise<void> {
          await new Promise((resolve) => setTimeout(resolve, 20));
          isReady = true;
        },
      };
      const seen: boolean[] = [];
      const providers = [Feed, { provide: 'slow', useValue: slow }];
      await untilTerm(await start(builderOf({}, { providers }), () => seen.push(isReady)));
      expect(seen).toEqual([true]);
    });

    it('hands over at the shutdown, once the method has cleaned up', async () => {
      const story: string[] = [];
      const lasting = { defaults: { ttl: '1h', holdAtLeast: '1h' }, shutdownTimeout: '1h' };
      const first = await start(onDatabase(lasting), async (signal) => {
        await once(signal, 'abort');
        story.push(`cleans up, held: ${(await first.get(LockService).inspect('feed')).held}`);
      });
      await untilTerm(first);
      const second = await start(onDatabase(lasting), () => story.push('the next one leads'));
      await untilFollower(first);
      await first.close();
      await untilTerm(second);
      expect(story).toEqual(['cleans up, held: true', 'the next one leads']);
    });

    it('has aborted its signal before the hooks beforeApplicationShutdown', async () => {
      const seen: boolean[] = [];
      const hook = { beforeApplicationShutdown: (): unknown => seen.push(app.get(Feed).isLeader) };
      const app: TestingModule = await startWith(Feed, { provide: 'hook', useValue: hook });
      await untilTerm(app);
      await app.close();
      expect(seen).toEqual([false]);
    });

    it('never calls the method of a follower that shuts down', async () => {
      const first = await start(onDatabase());
      await untilTerm(first);
      const second = await start(onDatabase({ shutdownTimeout: '1h' }));
      await untilFollower(first);
      await second.close();
      expect([second.get(Feed).signals, first.get(Feed).isLeader]).toEqual([[], true]);
    });

    it('names its method in events and in the log, and is listed as a leader', async () => {
      const app = await builderOf().compile();
      const events: (LockEventMap['leadershipGained'] | LockEventMap['leadershipEnded'])[] = [];
      app.get(LockEvents).on('leadershipGained', (event) => void events.push(event));
      app.get(LockEvents).on('leadershipEnded', (event) => void events.push(event));
      await untilTerm(await app.init());
      const { locks } = await app.get(LockService).list();
      await app.close();
      const event = { key: 'feed', template: 'feed', label: 'Feed.listen', strategy: 'default' };
      expect(events).toMatchObject([event, { ...event, reason: 'stopped' }]);
      expect(locks).toMatchObject([{ key: 'feed', holders: [{ label: 'LockService.lead' }] }]);
      expect(log.filter((line) => line.startsWith('Feed.listen'))).toEqual([
        'Feed.listen leads "feed" now.',
        expect.stringContaining('no longer leads "feed"'),
      ]);
    });
  });

  describe('in trouble', () => {
    it.each<[string, Work, string]>([
      ['throws', () => JSON.parse('{') as unknown, 'JSON'],
      ['rejects', () => Promise.reject(new Error('no paper')), 'no paper'],
      ['returns an Observable', () => NEVER, 'Subscribe in the method'],
    ])('aborts the signal and applies again when its method %s', async (_, fail, message) => {
      const works = [fail];
      const app = await start(builderOf(), (...args) => works.shift()?.(...args));
      await untilTerm(app, 2);
      expect(app.get(Feed).signals[0]?.aborted).toBe(true);
      expect(log.filter((line) => line.startsWith('Leading'))).toEqual([expect.stringContaining(message)]);
    });

    it('is elected again after a loss, with a higher token', async () => {
      const tokens: number[] = [];
      const app = await start(onDatabase(), (_, lease) => tokens.push(Number(lease.token)));
      await untilTerm(app);
      await app.get(LockService).forceRelease('feed');
      await untilTerm(app, 2);
      expect(app.get(Feed).signals[0]?.reason).toMatchObject({ code: 'LOCK_LOST' });
      expect(tokens[1]).toBeGreaterThan(Number(tokens[0]));
    });

    it('gives up on a method that ignores its signal, after a loss and at the shutdown', async () => {
      const settings = { shutdownTimeout: 50, defaults: { ttl: '1h' } };
      const first = await start(onDatabase(settings), () => new Promise(() => undefined));
      await untilTerm(first);
      await first.get(LockService).forceRelease('feed');
      await untilTerm(first, 2);
      const second = await start(onDatabase(settings));
      await first.close();
      await untilTerm(second);
      expect(log.filter((line) => line.includes('Feed.listen still runs 50 ms after'))).toHaveLength(2);
    });

    it('starts while the store is silent, leads when it answers, and stops when it is silent again', async () => {
      const address = new URL(postgres.url);
      const proxy = await TcpProxy.open({ host: address.hostname, port: Number(address.port) });
      const url = Object.assign(address, { host: `127.0.0.1:${proxy.port}` }).href;
      proxy.fallSilent();
      const app = await start(
        builderOf({ strategy: sqlLock({ url, timeout: 1_000 }), defaults: { ttl: 2_000 } }),
      );
      const feed = app.get(Feed);
      expect(feed.signals).toEqual([]);
      proxy.speakAgain();
      await eventually('it leads', () => feed.isLeader);
      proxy.fallSilent();
      await eventually('it has stopped', () => !feed.isLeader);
      proxy.speakAgain();
      await eventually('it leads again', () => feed.isLeader);
      await app.close();
      await proxy.close();
    });

    it('goes on applying if the store is misconfigured at the first try', async () => {
      const app = await builderOf().compile();
      const strategy = app.get(LockStrategyProvider).get('default');
      jest.spyOn(strategy, 'acquire').mockRejectedValueOnce(new LockConfigurationError('No table.'));
      apps.push(await app.init());
      await untilTerm(app);
      expect(log).toContainEqual(expect.stringContaining('No table.'));
    });
  });

  describe('on classes', () => {
    it('works on controllers, values and factories, once per object', async () => {
      const calls: string[] = [];
      class Regional {
        constructor(readonly region: string) {}

        @Leader('feed:<this.region>')
        listen(): void {
          calls.push(`${currentLease()?.key}`);
        }
      }
      @Controller()
      class Prices extends Regional {
        constructor() {
          super('web');
        }
      }
      const providers = [
        { provide: 'eu', useValue: new Regional('eu') },
        { provide: 'us', useFactory: () => new Regional('us') },
        { provide: 'alias', useExisting: 'us' },
      ];
      const app = await start(builderOf({}, { controllers: [Prices], providers }));
      await eventually('all lead', () => calls.length === 3);
      expect(calls.sort()).toEqual(['feed:eu', 'feed:us', 'feed:web']);
      expect((await app.get(LockService).inspect('feed:us')).waiters).toEqual([]);
    });

    it('calls an override, with the key of its own decorator if it has one', async () => {
      const calls: string[] = [];
      class Plain extends Feed {
        override listen(): void {
          calls.push(`plain ${currentLease()?.key}`);
        }
      }
      class Decorated extends Feed {
        @Leader('other')
        override listen(signal: AbortSignal, lease: Lease): void {
          super.listen(signal, lease);
          calls.push(`decorated ${lease.key}`);
        }
      }
      await startWith(Plain, Decorated);
      await eventually('both lead', () => calls.length === 2);
      expect(calls.sort()).toEqual(['decorated other', 'plain feed']);
    });

    it('works above and below other decorators, and with locked calls inside', async () => {
      const calls: unknown[] = [];
      @Injectable()
      class Stacked {
        @SetMetadata('above', 1)
        @Leader('one')
        @SetMetadata('below', 2)
        @DistributedLock('inner')
        async one(): Promise<void> {
          calls.push([currentLease('one')?.key, currentLease('inner')?.key]);
        }

        @DistributedLock('two')
        @Leader('two')
        async two(): Promise<void> {
          calls.push([currentLease('two')?.key]);
        }
      }
      const app = await startWith(Stacked);
      await eventually('both lead', () => calls.length === 2);
      expect(calls.sort()).toEqual([['one', 'inner'], ['two']]);
      const method = Reflect.get(Stacked.prototype, 'one');
      expect(['above', 'below'].map((name): unknown => Reflect.getMetadata(name, method))).toEqual([1, 2]);
      expect(await app.get(LockService).inspect('two')).toMatchObject({ held: true });
    });

    it('lets a callback of a lost term take other locks in the next term', async () => {
      let callBack!: () => void;
      let called: Promise<string> | undefined;
      const app: TestingModule = await start(builderOf(), () => {
        called ??= new Promise<void>((resolve) => (callBack = resolve)).then(() =>
          app.get(LockService).run('other', () => 'ran'),
        );
      });
      await untilTerm(app);
      await app.get(LockService).forceRelease('feed');
      await untilTerm(app, 2);
      callBack();
      expect(await called).toBe('ran');
    });

    it('runs a direct call with a signal, and refuses one without', () => {
      const feed = new Feed();
      feed.listen(new AbortController().signal, {} as Lease);
      expect(feed.isLeader).toBe(true);
      expect(() => (feed.listen as () => void)()).toThrow(/Feed.listen was called without a signal/);
    });

    it('takes its strategy and its ttl from its options', async () => {
      class Elsewhere {
        @Leader('feed', { strategy: 'other', ttl: '1m' })
        listen(): void {}
      }
      const app = await builderOf(
        { strategy: memoryLock(), strategies: { other: memoryLock() } },
        { providers: [Elsewhere] },
      ).compile();
      const acquire = jest.spyOn(app.get(LockStrategyProvider).get('other'), 'acquire');
      apps.push(await app.init());
      await eventually('it applies', () => acquire.mock.calls.length > 0);
      expect(acquire.mock.calls).toMatchObject([[{ key: 'feed', ttl: 60_000 }]]);
    });
  });

  it('follows, leads and loses under replaceLocks() as the test says', async () => {
    const builder = onDatabase();
    const locks = replaceLocks(builder);
    locks.makeBusy('feed');
    const app = await start(builder);
    await eventually('it has applied twice', () => locks.log.length >= 2);
    expect([app.get(Feed).signals, log.filter((line) => line.includes('failed'))]).toEqual([[], []]);
    locks.makeFree();
    await untilTerm(app);
    await locks.makeLost('feed');
    expect(app.get(Feed).signals[0]?.aborted).toBe(true);
    await untilTerm(app, 2);
  });

  describe('stops the start', () => {
    @Injectable({ scope: Scope.REQUEST })
    class PerRequest extends Feed {}
    @Injectable({ scope: Scope.TRANSIENT })
    class Transient extends Feed {}
    @Injectable({ scope: Scope.REQUEST })
    class Tenant {}
    @Controller()
    class Dependent extends Feed {
      @Inject(Tenant) readonly tenant!: Tenant;
    }
    class Rival {
      @Leader('feed')
      poll(): void {}
    }
    class Respelt {
      @Leader('FEED')
      poll(): void {}
    }
    class Regional {
      constructor(readonly region: string) {}

      @Leader('feed:<this.region>')
      poll(): void {}
    }
    const regions = ['EU', 'eu'].map((name) => ({ provide: name, useValue: new Regional(name) }));
    class Scheduled {
      @Cron('* * * * *')
      @Leader('job')
      run(): void {}
    }
    class Unknown {
      @Leader('feed', { strategy: 'nowhere' })
      run(): void {}
    }
    class Unset {
      @Leader('feed:<this.region>')
      run(): void {}
    }

    it.each<[string, ModuleMetadata, RegExp]>([
      ['on a provider per request', { providers: [PerRequest] }, /PerRequest.listen .* made per request/],
      ['on a transient provider', { providers: [Transient] }, /Transient.listen .* is transient/],
      ['on a controller per request', { controllers: [Dependent], providers: [Tenant] }, /made per request/],
      ['with one key on two methods', { providers: [Feed, Rival] }, /Feed.listen and Rival.poll both lead/],
      [
        'with two spellings of a key',
        { providers: [Feed, Respelt] },
        /both lead "feed" .*same lock as "FEED"/,
      ],
      ['with two spellings on two objects', { providers: regions }, /both lead "feed:EU"/],
      ['beside a schedule', { providers: [Scheduled] }, /Scheduled.run has @Leader and a schedule/],
      ['with an unknown strategy', { providers: [Unknown] }, /"nowhere", and LockModule has "default"/],
      ['with a property that is not set', { providers: [Unset] }, /this.region/],
      ['without LockModule', { imports: [] }, /LockModule, which methods with @Leader need/],
    ])('%s', async (_, parts, message) => {
      await expect(start(builderOf({}, parts))).rejects.toThrow(message);
    });

    it('with typeormLock(), whose lock is a transaction', async () => {
      const dataSource = await new DataSource({ type: 'postgres', url: postgres.url }).initialize();
      const providers = [Feed, { provide: DataSource, useValue: dataSource }];
      await expect(start(builderOf({ strategy: typeormLock() }, { providers }))).rejects.toThrow(
        /Feed.listen can't lead .* lock is a transaction.*sqlLock/,
      );
      await dataSource.destroy();
    });
  });

  it.each<[string, unknown[], RegExp, PropertyDescriptor?]>([
    ['an empty key', [''], /must be one text/, undefined],
    ['several keys', [['a', 'b']], /must be one text/, undefined],
    ['a parameter in the key', ['feed:<0>'], /only placeholders are properties/, undefined],
    ['an option of other locks', ['feed', { transaction: true }], /no option "transaction"/, undefined],
    ['a wrong ttl', ['feed', { ttl: 'soon' }], /Object.run: ttl must be/, undefined],
    ['a wrong retryDelay', ['feed', { retryDelay: -1 }], /retryDelay must be/, undefined],
    ['a generator', ['feed'], /generator/, { value: function* () {} }],
    ['an accessor', ['feed'], /no method/, { get: () => 1 }],
  ])('refuses %s when the class is defined', (_, args, message, descriptor = { value: () => undefined }) => {
    expect(() => Leader(...(args as [string]))({}, 'run', descriptor)).toThrow(message);
  });

  it('refuses to stand twice on one method', () => {
    expect(() => {
      class Twice {
        @Leader('a')
        @Leader('b')
        run(): void {}
      }
      return Twice;
    }).toThrow(/has @Leader twice/);
  });
});
