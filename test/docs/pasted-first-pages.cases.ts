/** The README and its four pages, pasted into a new application that runs in two processes. */
import { execFileSync } from 'node:child_process';
import { join } from 'node:path';
import { Client } from 'pg';
import { compileProject } from '../support/compiler';
import { eventually } from '../support/eventually';
import { startPostgres } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { addTo, tablesOf } from './additions';
import { blocksOf } from './page';
import { PastedApplication } from './pasted-application';
import { StartedPage } from './pasted-pages.cases';
import { sectionOf, sectionsOf, type Section } from './readme-parts';
import { FIRST_PAGES } from './first-pages';

/** `/sell` sells. With a signal in its query, the process sends itself that signal between the sale's read and its write. */
const ROUTE = `let signal: string | undefined;
  app.get(DataSource).subscribers.push({
    beforeUpdate() {
      const sent = signal;
      signal = undefined;
      if (sent === undefined) return;
      writeSync(1, 'Before the write\\n');
      process.kill(process.pid, sent);
    },
  });
  app.use('/sell', (request: { url: string }, response: { end(text: string): void }) => {
    signal = request.url.split('?')[1];
    app.get(Sales).sell(1).then(() => 'Sold', (error) => error.code ?? error.message).then((text) => response.end(text));
  });
  $&`;
const IMPORTS = `import { writeSync } from 'node:fs';
  import { DataSource } from 'typeorm';
  import { Sales } from './sales.js';`;

const MIGRATE = `import { DataSource } from 'typeorm';
  const source = new DataSource({ type: 'postgres', url: process.argv[1], migrations: ['dist/install-locks.js'] });
  await (await source.initialize()).runMigrations();
  await source.destroy();`;

const WITHOUT_TRANSACTIONS = sectionOf('README.md', 'Lock code that already works');
const BOTH_KINDS = sectionOf('README.md', 'Give some methods a transaction');

/** The two methods of the README's excerpt as routes. Each takes an item by a read and a write, and fails afterwards for wallet 2. */
function walletsController(): string {
  const excerpt = BOTH_KINDS.code.find((code) => code.startsWith('typescript\n')) ?? '';
  const routes = excerpt
    .replace('typescript\n', '')
    .replaceAll(
      /async (\w+)\(id: number\) \{\}/g,
      "@Post('$1/:id') async $1(@Param('id') id: string) { await this.take(id); }",
    );
  return `// wallets.controller.ts
    import { ConflictException, Controller, Param, Post } from '@nestjs/common';
    import { DistributedLock } from 'nestjs-distributed-lock';
    import { DataSource } from 'typeorm';

    @Controller()\nexport class WalletsController {
      constructor(private readonly db: DataSource) {}
      ${routes}
      private async take(id: string): Promise<void> {
        const [{ quantity }] = await this.db.query('SELECT quantity, pg_sleep(0.02) FROM stock');
        await this.db.query('UPDATE stock SET quantity = $1', [quantity - 1]);
        if (id === '2') throw new ConflictException();
      }
    }`;
}

export function describePastedFirstPages(): void {
  describe('the first pages, pasted into one application,', () => {
    let app: PastedApplication;
    let second: StartedPage | undefined;
    let redis: RedisServer;
    let postgres: SharedServer;
    let client: Client;

    const sell = async ({ port }: { port: number }, signal = '') =>
      (await fetch(`http://127.0.0.1:${port}/sell${signal && `?${signal}`}`)).text();
    const left = async () =>
      (await client.query<{ quantity: number }>('SELECT quantity FROM stock')).rows[0].quantity;

    async function startSecond(env = {}): Promise<StartedPage> {
      second = new StartedPage(join(app.project, 'dist/main.js'), {
        ...env,
        OBSERVE_ENDPOINT: String(app.collector?.endpoint),
      });
      await second.start();
      return second;
    }

    beforeAll(async () => {
      [redis, postgres] = [await startRedis(), await sharedPostgres()];
      client = new Client(postgres.url);
      app = new PastedApplication(redis.url, postgres.url);
      await Promise.all([app.start(), client.connect()]);
      app.write('main.ts', `${IMPORTS}\n${app.read('main.ts').replace('await app.listen', ROUTE)}`);
    });
    afterEach(async () => {
      await second?.stop();
      second = undefined;
    });
    afterAll(async () => {
      await Promise.all([app.stop(), client.end()]);
      await Promise.all([redis.stop(), postgres.stop()]);
    });

    async function expectExactSales(): Promise<void> {
      const other = await startSecond();
      const answers: string[] = [];
      while (answers.length < 40)
        answers.push(...(await Promise.all([app, other, app, other].map((each) => sell(each)))));
      expect(answers.sort()).toEqual([
        ...Array<string>(30).fill('Sold'),
        ...Array<string>(10).fill('Sold out'),
      ]);
      expect(await left()).toBe(0);
      expect(app.output + other.output).not.toMatch(/WARN|ERROR/);
    }

    describe.each(['typeormLock', 'redisLock'])('with %s,', (strategy) => {
      beforeAll(() => {
        if (strategy === 'typeormLock') app.pasteReadme();
        else app.switchToRedis();
        return app.restart();
      });
      beforeEach(() => client.query('DELETE FROM stock; INSERT INTO stock VALUES (1, 30)'));

      it('sells exactly on two processes', expectExactSales);

      it.each([
        ['is killed', 'SIGKILL', false],
        ['is paused', 'SIGSTOP', false],
        ['is paused while Redis restarts empty', 'SIGSTOP', true],
      ])('keeps the stock right if a seller %s', async (_fault, signal, restartsRedis) => {
        const victim = await startSecond();
        const late = sell(victim, signal).catch(() => 'no answer');
        await eventually('it has read the stock', () => victim.output.includes('Before the write'));
        if (restartsRedis) await redis.restart({ keepData: false });
        for (const sale of [1, 2])
          await eventually(`sale ${sale} succeeds`, async () => (await sell(app)) === 'Sold', 120_000);
        if (signal === 'SIGSTOP') victim.resume();
        expect([await late, await left()]).toEqual([signal === 'SIGSTOP' ? 'LOCK_LOST' : 'no answer', 28]);
      });
    });

    describe.each(['sqlLock', 'redisLock'])('for code that already works, with %s,', (strategy) => {
      let module: string;

      function pasteLocks(section: Section): void {
        app.paste(section);
        if (strategy === 'sqlLock') return;
        const twin = app
          .read('locks.ts')
          .replace(/sqlLock\(.+?\)/, `redisLock({ url: '${redis.url}' })`)
          .replace(/sqlLock(.+)\/sql/, 'redisLock$1/redis');
        app.write('locks.ts', twin);
      }

      beforeAll(() => void (module = app.read('app.module.ts')));
      beforeEach(() => client.query('DELETE FROM stock; INSERT INTO stock VALUES (1, 30)'));
      afterEach(() => {
        app.write('app.module.ts', module);
        app.write('wallets.controller.ts', '');
      });

      it('sells exactly on two processes, without a transaction', async () => {
        pasteLocks(WITHOUT_TRANSACTIONS);
        await app.restart();
        await expectExactSales();
        expect(app.output).toMatch(new RegExp(`Sales.sell .+ ${strategy}.*, no transaction`));
      });

      it('lets both kinds take turns on one key, and rolls back only the method with a transaction', async () => {
        pasteLocks(BOTH_KINDS);
        const wallets = { imports: [], controllers: ['WalletsController'], providers: [] };
        app.write('wallets.controller.ts', walletsController());
        app.write('app.module.ts', addTo(module, wallets, [walletsController()]));
        await app.restart();
        const other = await startSecond();
        const post = async ({ port }: { port: number }, path: string) =>
          (await fetch(`http://127.0.0.1:${port}/${path}`, { method: 'POST' })).status;
        for (let round = 0; round < 10; round += 1)
          expect(await Promise.all([post(app, 'buy/1'), post(other, 'withdraw/1')])).toEqual([201, 201]);
        expect(await left()).toBe(10);
        expect([await post(app, 'buy/2'), await left()]).toEqual([409, 10]);
        expect([await post(app, 'withdraw/2'), await left()]).toEqual([409, 9]);
        expect(app.output + other.output).not.toMatch(/WARN|ERROR/);
      });
    });

    it("sells with sqlLock() after the README's migration, as a user who may not create tables", async () => {
      const server = await startPostgres();
      const owner = new Client(server.url);
      const module = app.read('app.module.ts');
      try {
        app.paste(WITHOUT_TRANSACTIONS);
        const migration = WITHOUT_TRANSACTIONS.names.find((name) => name.startsWith('Install'));
        app.write('install-locks.ts', `export { ${migration} } from 'nestjs-distributed-lock/typeorm';`);
        const restricted = Object.assign(new URL(server.url), { username: 'shop', password: 'secret' }).href;
        app.write(
          'app.module.ts',
          module.replace(postgres.url, restricted).replace('synchronize: true', 'synchronize: false'),
        );
        compileProject(join(app.project, 'tsconfig.build.json'));
        execFileSync(process.execPath, ['--input-type=module', '--eval', MIGRATE, server.url], {
          cwd: app.project,
        });
        await owner.connect();
        await owner.query(`CREATE TABLE stock AS SELECT 1 AS id, 1 AS quantity;
          CREATE ROLE shop LOGIN PASSWORD 'secret';
          GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO shop`);
        await app.restart();
        expect([await sell(app), await sell(app)]).toEqual(['Sold', 'Sold out']);
        expect(app.output).not.toMatch(/WARN|ERROR/);
      } finally {
        app.write('app.module.ts', module);
        await Promise.all([app.kill(), owner.end()]);
        await server.stop();
      }
    });

    it('starts with all four pages, but only after their migration', async () => {
      const database = await sharedPostgres();
      const source = new Client(database.url);
      try {
        for (const page of FIRST_PAGES.slice(1))
          for (const section of sectionsOf(page)) app.paste(section, blocksOf(page, 'ts'));
        for (const section of sectionsOf('docs/guides/lock-table.md')) app.paste(section);
        app.write(
          'app.module.ts',
          app
            .read('app.module.ts')
            .replace(postgres.url, database.url)
            .replace('synchronize: true', 'synchronize: false'),
        );
        await expect(app.restart()).rejects.toThrow('InstallDistributedLock1798156800000');
        execFileSync(process.execPath, ['--input-type=module', '--eval', MIGRATE, database.url], {
          cwd: app.project,
        });
        await source.connect();
        await source.query(
          `${tablesOf(FIRST_PAGES).join('')} CREATE TABLE stock AS SELECT 1 AS id, 1 AS quantity`,
        );
        await app.restart();
        const post = async () =>
          (await fetch(`http://127.0.0.1:${app.port}/sales/1`, { method: 'POST' })).status;
        expect([await post(), await post()]).toEqual([201, 409]);
        expect(app.output).not.toMatch(/WARN|ERROR/);
      } finally {
        await Promise.all([app.kill(), source.end()]);
        await database.stop();
      }
    });
  });
}
