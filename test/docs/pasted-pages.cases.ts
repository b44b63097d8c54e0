/**
 * Each guide gets a copy of the application that it names, with its files and additions. The copy must compile with the
 * starter's settings and the packed library, and start. The other tests of this folder call the pages' methods.
 */
import { cpSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { isBuiltin } from 'node:module';
import { dirname, join } from 'node:path';
import { Client } from 'pg';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { compileProject } from '../support/compiler';
import { startPostgres, type PostgresServer } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import type { ServerCommand } from '../support/servers/server-process';
import { ThrowawayServer } from '../support/servers/throwaway-server';
import { additionsOf, addTo, tablesOf } from './additions';
import { pagesIn } from './links';
import { ROOT, snippetsOf, type Snippet } from './page';
import { PastedApplication } from './pasted-application';
import { README } from './readme-module';

/** These replace the README's `locks.ts`, or are projects of their own. */
const NOT_ADDED = /configuration|choosing-a-strategy|own-/;
const PAGES = [
  ...pagesIn(ROOT, 'docs/guides'),
  ...['docs/orms/typeorm.md', 'docs/stores/redis-lock.md', 'docs/troubleshooting.md'],
].filter((page) => !NOT_ADDED.test(page) && snippetsOf(page).length > 0);

/** What a page can be added to: Nest's starter, or the README's application up to the section with this anchor. */
const STAGES = ['starter', 'sell-the-last-item-once', 'use-redis-instead'];

/** How a page names what it is added to: the README's application, or that of another guide. */
const BASE = /\[(?:[Tt]he README's application|an application with )[^\]]*\]\(([^)#]+)#?([^)]*)\)/g;

/** Its page says that it needs the authentication of the reader. */
const LEFT_TO_THE_READER = ['FirstLogin'];

/** Packages that another one loads by itself. */
const LOADED_BY: Readonly<Record<string, string>> = {
  '@nestjs/websockets': '@nestjs/platform-socket.io',
  amqplib: 'amqp-connection-manager',
  typeorm: 'pg',
};

const read = (page: string) => readFileSync(join(ROOT, page), 'utf8');

/** The stage to which a page is added, and the pages that are pasted there, with the page itself as the last. */
function planOf(page: string): { stage: number; pages: readonly string[] } {
  const bases = [...read(page).matchAll(BASE)].map(([, path, anchor]) => {
    const base = join(dirname(page), path);
    return base === README ? { stage: STAGES.indexOf(anchor), pages: [] } : planOf(base);
  });
  return {
    stage: Math.max(0, ...bases.map(({ stage }) => stage)),
    pages: [...bases.flatMap(({ pages }) => pages), page],
  };
}

/** Without tests, which `testing.slow.spec.ts` runs, and without the files that belong to another ORM's application. */
function filesOf(page: string): readonly Snippet[] {
  return snippetsOf(page).filter(({ file = '' }) => !/\.spec\.ts$|^(prisma|drizzle)-/.test(file));
}

function withAdditions(module: string, pages: readonly string[]): string {
  const files = pages.flatMap(filesOf).map(({ code }) => code);
  return pages.reduce((code, page) => addTo(code, additionsOf(page), files), module);
}

export class StartedPage extends ThrowawayServer {
  constructor(
    private readonly main: string,
    private readonly env: Readonly<Record<string, string>>,
  ) {
    super(throwawayFolder('page'));
  }

  protected command(port: number): ServerCommand {
    const env = { REDIS_URL: undefined, DATABASE_URL: undefined, NODE_OPTIONS: '', PORT: String(port) };
    return {
      file: process.execPath,
      args: [this.main],
      cwd: this.folder,
      env: { ...env, ...this.env },
      ready: /Listening/,
    };
  }
}

export function describePastedPages(): void {
  describe('a guide', () => {
    let app: PastedApplication;
    let redis: RedisServer;
    let postgres: PostgresServer;

    beforeAll(async () => {
      [redis, postgres] = [await startRedis(), await startPostgres()];
      app = new PastedApplication(redis.url, postgres.url);
      await app.start();
      await app.kill();
      const source = join(app.project, 'src');
      const stages = [app.starter, join(app.folder, 'with-typeorm-lock'), source];
      app.pasteReadme();
      // Each guide gets a database of its own.
      app.write(
        'app.module.ts',
        app.read('app.module.ts').replace(`'${postgres.url}'`, 'process.env.SHOP_URL'),
      );
      cpSync(source, stages[1], { recursive: true });
      app.switchToRedis();

      for (const page of PAGES) {
        const { stage, pages } = planOf(page);
        const copy = join(app.project, 'pages', page);
        cpSync(stages[stage], join(copy, 'src'), { recursive: true });
        mkdirSync(join(copy, 'test'));
        for (const { file = '', code } of pages.flatMap(filesOf))
          writeFileSync(join(copy, file.startsWith('test/') ? '' : 'src', file), code, { flag: 'wx' });
        const module = join(copy, 'src/app.module.ts');
        writeFileSync(module, withAdditions(readFileSync(module, 'utf8'), pages));
      }
      const config = join(app.project, 'tsconfig.pages.json');
      writeFileSync(
        config,
        JSON.stringify({ extends: './tsconfig.json', include: ['pages'], exclude: ['**/*.spec.ts'] }),
      );
      compileProject(config);
    });
    afterAll(async () => {
      await app.stop();
      await Promise.all([redis.stop(), postgres.stop()]);
    });

    it('has a table name of its own, so that readers can combine pages', () => {
      const tables = tablesOf(PAGES).flatMap(
        (sql) => sql.match(/(?<=CREATE TABLE (IF NOT EXISTS )?)[a-z_]+/g) ?? [],
      );
      expect(tables).toEqual([...new Set(tables)]);
    });

    describe.each(PAGES)('%s', (page) => {
      const { stage, pages } = planOf(page);
      const code = filesOf(page)
        .map((snippet) => snippet.code)
        .join('');
      const added = Object.values(additionsOf(page)).flat();

      it('says where its classes are registered', () => {
        const classes = [
          ...code.matchAll(/^@(?:Injectable|Controller|Module|Processor|WebSocket)[^]*?class (\w+)/gm),
        ];
        const listed = code.match(/(?<=(providers|controllers|guards): \[[\w, ]*)\w+/g) ?? [];
        const known = [...added, ...listed, ...LEFT_TO_THE_READER];
        expect(classes.map(([, name]) => name).filter((name) => !known.includes(name))).toEqual([]);
      });

      it('imports only packages that the reader has installed', () => {
        const manifest = readFileSync(join(app.project, 'package.json'), 'utf8');
        const ends = ['## Sell the last item once', '## Use Redis instead', '\0'];
        const text = read(README).split(ends[stage])[0] + pages.map(read).join('');
        const commands = (text.match(/npm i [^`\n]+/g) ?? []).join(' ').split(' ');
        const imported = code.match(/(?<=from ')(@[\w-]+\/)?\w[\w:-]*/g) ?? [];
        const isThere = (name: string) =>
          isBuiltin(name) ||
          name === 'nestjs-distributed-lock' ||
          commands.includes(name) ||
          manifest.includes(`"${name}"`);
        const needed = imported.flatMap((name) => [name, LOADED_BY[name] ?? []].flat());
        expect(needed.filter((name) => !isThere(name))).toEqual([]);
      });

      if (added.length === 0) return;

      it('starts without a warning', async () => {
        const database = await postgres.createDatabase();
        const client = new Client(database);
        await client.connect();
        await client.query(tablesOf(pages).join('')).finally(() => client.end());
        const values = { DATABASE_URL: database, REDIS_URL: redis.url, LOCKS_PASSWORD: 'secret' };
        const named =
          pages
            .map(read)
            .join('')
            .match(/environment variables? [^.]+/g)
            ?.join() ?? '';
        const env = Object.fromEntries(Object.entries(values).filter(([name]) => named.includes(name)));
        const started = new StartedPage(join(app.project, 'dist/pages', page, 'src/main.js'), {
          ...env,
          SHOP_URL: database,
          OBSERVE_ENDPOINT: String(app.collector?.endpoint),
        });
        await started.start();
        try {
          expect(await (await fetch(`http://127.0.0.1:${started.port}`)).text()).toBe('Hello World!');
          expect(started.output).not.toMatch(/WARN|ERROR/);
        } finally {
          await started.stop();
        }
      });
    });
  });
}
