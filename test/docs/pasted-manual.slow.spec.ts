// The pages are in one file, because each application packs the library in the same folder.
import { mkdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { createLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { Client } from 'pg';
import { runTool } from '../../demo/databases/run-tool';
import { compileProject } from '../support/compiler';
import { eventually } from '../support/eventually';
import { startPostgres } from '../support/servers/postgres-server';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { TcpProxy } from '../support/tcp-proxy';
import { addTo } from './additions';
import { blocksOf, ROOT } from './page';
import { PastedApplication, run } from './pasted-application';
import { describePastedPages } from './pasted-pages.cases';
import { describePastedFirstPages } from './pasted-first-pages.cases';
import { sectionOf } from './readme-parts';

jest.setTimeout(600_000);

const CONFIGURATION = 'docs/guides/configuration.md';
const STRATEGIES = 'docs/guides/choosing-a-strategy.md';

/** A route whose key may be any text, beside the README's sale. */
const SHOP = `// shop.controller.ts
  import { Controller, Param, Post } from '@nestjs/common';
  import { DistributedLock } from 'nestjs-distributed-lock';

  @Controller('shop')\nexport class ShopController {
    @Post(':id')
    @DistributedLock('stock:<id>')
    async buy(@Param('id') id: string): Promise<string> {
      return 'Sold ' + id;
    }
  }`;

it('installs a tarball of the current version', () => {
  const [fromTarball] = blocksOf('docs/production.md', 'sh');
  const { version } = JSON.parse(readFileSync(join(ROOT, 'libs/lock/package.json'), 'utf8')) as {
    version: string;
  };
  expect(fromTarball).toContain(`npm i ./nestjs-distributed-lock-${version}.tgz`);
  const tarballs = readFileSync(join(ROOT, 'docs/production.md'), 'utf8').match(/[\d.]+(?=\.tgz)/g);
  expect(new Set(tarballs)).toEqual(new Set([version]));
});

describe('the README’s application, with the guides to its setup,', () => {
  let app: PastedApplication;
  let redis: SharedServer;
  let postgres: SharedServer;

  beforeAll(async () => {
    [redis, postgres] = [await startRedis(), await sharedPostgres()];
    app = new PastedApplication(redis.url, postgres.url);
    await app.start();
  });
  afterAll(async () => {
    await app.stop();
    await postgres.stop();
  });

  const post = (path: string) => fetch(`http://127.0.0.1:${app.port}/${path}`, { method: 'POST' });

  const paste = (page: string, heading: string) => app.paste(sectionOf(page, heading));

  async function expectShopAndJob(store: string): Promise<void> {
    expect(await (await post('shop/42')).text()).toBe('Sold 42');
    expect(await (await fetch(`http://127.0.0.1:${app.port}`)).text()).toBe('Hello World!');
    await eventually('the job has run', () => app.output.includes('settling'));
    const command = 'node_modules/nestjs-distributed-lock/dist/cjs/cli/main.js';
    expect(await run(process.execPath, [command, 'jobs', '--url', store], app.project)).toContain(
      'Settlement.settle',
    );
    expect(app.output).not.toMatch(/WARN|ERROR/);
  }

  async function storeOneItem(id: number): Promise<void> {
    const client = new Client(postgres.url);
    await client.connect();
    await client.query('INSERT INTO stock VALUES ($1, 1)', [id]).finally(() => client.end());
  }

  async function expectLastItemSoldOnce(id: number): Promise<void> {
    await storeOneItem(id);
    const answers = await Promise.all([1, 2, 3].map(() => post(`sales/${id}`)));
    expect(answers.map(({ status }) => status).sort()).toEqual([201, 409, 409]);
  }

  it('sells with typeormLock(), and keeps ObserveModule', async () => {
    app.pasteReadme();
    paste('docs/test-and-ship.md', 'Let lock errors through');
    app.write('shop.controller.ts', SHOP);
    const shop = { imports: [], controllers: ['ShopController'], providers: [] };
    app.write('app.module.ts', addTo(app.read('app.module.ts'), shop, [SHOP]));
    await app.restart();
    await expectLastItemSoldOnce(42);
    expect((await post('sales/99')).status).toBe(404);
    expect(app.read('app.module.ts') + app.read('main.ts')).toMatch(/ObserveModule.forRoot[^]*instrument:/);
  });

  it('sells with Redis', async () => {
    app.switchToRedis();
    await app.restart();
    await expectLastItemSoldOnce(1);
  });

  it('runs and records the job of its guide', async () => {
    paste('docs/guides/jobs.md', 'Run a cron job on one server');
    await app.restart();
    await expectShopAndJob(redis.url);
  });

  it('takes the prefix and status of the configuration, with .env', async () => {
    paste(CONFIGURATION, 'URLs in a `.env` file');
    app.write('../.env', `${app.read('../.env')}LOCK_TTL=10m\n`);
    await app.restart();
    await using locks = await createLocks({ strategy: redisLock({ url: redis.url, prefix: 'shop:' }) });
    const answer = await locks.run('stock:42', () => post('shop/42'), { waitTime: '1m' });
    expect([answer.status, await answer.json()]).toMatchObject([409, { code: 'LOCK_BUSY' }]);
  });

  it('locks with an existing ioredis client', async () => {
    paste(CONFIGURATION, 'Use an existing ioredis client');
    const module = app.read('app.module.ts');
    const client = `{ provide: 'REDIS_CLIENT', useFactory: () => new Redis('${redis.url}', { lazyConnect: true }) }`;
    app.write(
      'app.module.ts',
      `import { Redis } from 'ioredis';\n${module.replace('providers: [', `$&${client}, `)}`,
    );
    await app.restart();
    await expectShopAndJob(redis.url);
    await expectLastItemSoldOnce(2);
    app.write('app.module.ts', module);
  });

  it("locks in the tenant's Redis with its own provider, and still needs the lock table", async () => {
    const [eu, empty] = [await startRedis(), await sharedPostgres()];
    const module = app.read('app.module.ts');
    try {
      paste(STRATEGIES, 'Your own strategy provider');
      app.env['EU_REDIS_URL'] = eu.url;
      await app.restart();
      await expectShopAndJob(redis.url);
      await using locks = await createLocks({ strategy: redisLock({ url: eu.url }) });
      const buy = () => Promise.all([post('shop/acme'), post('shop/ACME'), post('shop/initech')]);
      const answers = await locks.run(['stock:acme', 'stock:ACME', 'stock:initech'], buy, { waitTime: '1m' });
      expect(answers.map(({ status }) => status)).toEqual([423, 423, 201]);

      app.write(
        'app.module.ts',
        module.replace(postgres.url, empty.url).replace('synchronize: true', 'synchronize: false'),
      );
      await expect(app.restart()).rejects.toThrow('InstallDistributedLock1798156800000');
    } finally {
      app.write('app.module.ts', module);
      await Promise.all([eu.stop(), empty.stop()]);
    }
  });

  it('does all that with sqlLock(), without Redis or its client', async () => {
    paste(STRATEGIES, 'Choose a strategy');
    mkdirSync(join(app.project, 'node_modules/ioredis'));
    app.write('../node_modules/ioredis/index.js', "throw new Error('ioredis is not installed.');");
    await redis.stop();
    await app.restart();
    await expectShopAndJob(postgres.url);
    await expectLastItemSoldOnce(3);
  });

  it('does all that with two strategies', async () => {
    paste(STRATEGIES, 'Several strategies side by side');
    await app.restart();
    expect((await post('shop/99')).status).toBe(404);
    await expectShopAndJob(postgres.url);
    await expectLastItemSoldOnce(4);
    expect(app.output).toContain('typeormLock locks across all servers; sqlLock "jobs" locks');
  });
});

describePastedFirstPages();
describePastedPages();

describe('a new application', () => {
  const PRODUCTION = 'docs/production.md';
  const SALES = `import { setTimeout as pause } from 'node:timers/promises';
    import { Controller, Module, Post } from '@nestjs/common';
    import { DistributedLock } from 'nestjs-distributed-lock';
    import { DataSource } from 'typeorm';

    @Controller()
    class Sales {
      constructor(private readonly source: DataSource) {}

      @Post('sales')
      @DistributedLock('sales', { transaction: true, waitTime: '1m' })
      async sell(): Promise<number> {
        const [{ sold }] = await this.source.query('SELECT sold FROM sales');
        await pause(20);
        await this.source.query('UPDATE sales SET sold = $1', [sold + 1]);
        return sold + 1;
      }

      @Post('fill')
      async fillPool(): Promise<number> {
        const runners = Array.from({ length: 20 }, () => this.source.createQueryRunner());
        await Promise.all(runners.map((runner) => runner.connect()));
        const { status } = await fetch('http://127.0.0.1:' + process.env.PORT + '/health');
        await Promise.all(runners.map((runner) => runner.release()));
        return status;
      }

      @Post('last')
      @DistributedLock('sales', { transaction: true })
      async sellDuringShutDown(): Promise<number> {
        process.kill(process.pid, 'SIGTERM');
        return this.sell();
      }
    }

    @Module({ controllers: [Sales] })
    export class SalesModule {}`;
  let app: PastedApplication;
  let redis: SharedServer;
  let postgres: SharedServer;
  let relay: TcpProxy;

  const paste = (heading: string) => app.paste(sectionOf(PRODUCTION, heading));
  const post = async (path: string) =>
    (await fetch(`http://127.0.0.1:${app.port}/${path}`, { method: 'POST' })).text();
  const untilHealth = (status: number) =>
    eventually(
      `the health check answers ${status}`,
      async () => (await fetch(`http://127.0.0.1:${app.port}/health`)).status === status,
    );

  beforeAll(async () => {
    [redis, postgres] = [await startRedis(), await startPostgres()];
    const { hostname: host, port } = new URL(postgres.url);
    relay = await TcpProxy.open({ host, port: Number(port) });
    app = new PastedApplication(redis.url, postgres.url);
    await app.start();
  });
  afterAll(async () => {
    await app.stop();
    await relay.close();
    await postgres.stop();
  });

  describe('with the production setup', () => {
    it("doesn't start without the lock table", async () => {
      paste('The application');
      const relayed = Object.assign(new URL(postgres.url), { port: relay.port }).href;
      app.write('../.env', `REDIS_URL=${redis.url}\nDATABASE_URL=${relayed}\n`);
      app.write('sales.ts', SALES);
      const module = app.read('app.module.ts').replace(/\/\/ Add your modules.*/, 'SalesModule,');
      app.write('app.module.ts', `import { SalesModule } from './sales.js';\n${module}`);
      await expect(app.restart()).rejects.toThrow('InstallDistributedLock1798156800000');
    });

    it('is healthy after its migration, and loses no sale', async () => {
      paste('The lock table');
      compileProject(join(app.project, 'tsconfig.build.json'));
      const [, command = ''] = /^npx typeorm (.+)/m.exec(blocksOf(PRODUCTION, 'sh')[1]) ?? [];
      await runTool({
        file: process.execPath,
        args: [join(ROOT, 'node_modules/typeorm/cli.js'), ...command.split(' ')],
        cwd: app.project,
        env: { NODE_OPTIONS: '', DATABASE_URL: postgres.url },
      });
      const client = new Client(postgres.url);
      await client.connect();
      await client.query('CREATE TABLE sales AS SELECT 0 AS sold').finally(() => client.end());
      await app.restart();
      await untilHealth(200);
      expect((await Promise.all([1, 2, 3].map(() => post('sales')))).sort()).toEqual(['1', '2', '3']);
    });

    it('stays healthy while its pool is full', async () => {
      await eventually('the health check answers 200', async () => (await post('fill')) === '200');
    });

    async function expectUnhealthyWhileSilent(blame: string): Promise<void> {
      relay.fallSilent();
      await eventually('the health check blames the database', async () => {
        const answer = await fetch(`http://127.0.0.1:${app.port}/health`);
        return answer.status === 503 && (await answer.text()).includes(blame);
      });
      relay.speakAgain();
      await untilHealth(200);
    }

    it('is unhealthy while only the database is silent', () => expectUnhealthyWhileSilent('PostgreSQL'));

    it("gives the role's new sessions keep-alives", async () => {
      const send = async (sql: string) => {
        const client = new Client(postgres.url);
        await client.connect();
        return client.query(sql).finally(() => client.end());
      };
      await send(blocksOf(PRODUCTION, 'sql')[0].replaceAll('ROLE shop', 'ROLE CURRENT_USER'));
      const { rows } = await send(
        "SELECT current_setting('tcp_keepalives_idle') AS idle, current_setting('tcp_keepalives_interval') AS every, current_setting('tcp_keepalives_count') AS count",
      );
      expect(rows).toEqual([{ idle: '2', every: '1', count: '120' }]);
    });

    it('finishes a running sale after SIGTERM', async () => {
      expect(await post('last')).toBe('4');
    });

    it('sells with Redis too, and still checks the database but not its pool', async () => {
      paste('With Redis');
      await app.restart();
      await untilHealth(200);
      expect(await post('sales')).toBe('5');
      await eventually('the health check answers 200', async () => (await post('fill')) === '200');
      await expectUnhealthyWhileSilent('"transactions":"down');
    });

    it('checks the database with the controller for another ORM', async () => {
      paste('With another ORM');
      await app.restart();
      await untilHealth(200);
      await expectUnhealthyWhileSilent('Database: ');
    });

    it('is unhealthy while Redis is down', async () => {
      await redis.stop();
      await untilHealth(503);
      expect(await (await fetch(`http://127.0.0.1:${app.port}/health`)).text()).toContain(
        new URL(redis.url).host,
      );
    });
  });
});
