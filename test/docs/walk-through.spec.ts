import { mkdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { Client } from 'pg';
import { runTool } from '../../demo/databases/run-tool';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { compileProject } from '../support/compiler';
import { eventually } from '../support/eventually';
import { startRedis } from '../support/servers/redis-server';
import type { ServerCommand } from '../support/servers/server-process';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { ThrowawayServer } from '../support/servers/throwaway-server';
import { blocksOf, ROOT } from './page';
import { sectionsOf } from './readme-parts';

const PAGE = 'docs/walk-through.md';
const MODULES = join(ROOT, 'node_modules');
const LIBRARY = join(ROOT, 'libs/lock');

/** A new Nest application with the packed library, into which the walk-through is pasted from top to bottom. */
class PastedApplication extends ThrowawayServer {
  readonly project = join(this.folder, 'shop');

  /** The sections with files that are not pasted yet. */
  readonly sections = sectionsOf(PAGE).filter(({ code }) => code.some((block) => block.startsWith('ts')));

  constructor(
    private readonly redisUrl: string,
    private readonly databaseUrl: string,
  ) {
    super(throwawayFolder('walk-through'));
  }

  pasteNext(heading: string): void {
    const section = this.sections.shift();
    expect(section?.heading).toBe(heading);
    for (const block of section?.code.filter((code) => !code.startsWith('sh')) ?? []) {
      const [, code = '', file = ''] = /^\w+\n((?:\/\/|#) (\S+)\n[^]*)/.exec(block) ?? [];
      const own = code
        .replace('redis://localhost:6379', this.redisUrl)
        .replace(/postgres:\/\/\S+/, this.databaseUrl);
      this.write(file === '.env' ? '../.env' : file, own);
    }
  }

  async restart(): Promise<void> {
    await this.shutDown();
    compileProject(join(this.project, 'tsconfig.build.json'));
    await this.launch();
  }

  protected override async prepare(): Promise<void> {
    // Found from the project's folder, as if they were installed there.
    symlinkSync(MODULES, join(this.folder, 'node_modules'));
    const [tarball] = await Promise.all([packLibrary(this.folder), this.createProject()]);
    const installed = join(this.project, 'node_modules/nestjs-distributed-lock');
    mkdirSync(installed, { recursive: true });
    await run('tar', ['-xzf', tarball, '--strip-components=1'], installed);
    compileProject(join(this.project, 'tsconfig.build.json'));
  }

  protected command(port: number): ServerCommand {
    return {
      file: process.execPath,
      args: ['dist/main.js'],
      cwd: this.project,
      env: { PORT: String(port), REDIS_URL: undefined, DATABASE_URL: undefined, NODE_OPTIONS: '' },
      ready: /Listening/,
    };
  }

  private async createProject(): Promise<void> {
    const [, command = ''] = /^npx @nestjs\/cli (.+) &&/.exec(blocksOf(PAGE, 'sh')[0]) ?? [];
    await runNode(
      '@nestjs/cli/bin/nest.js',
      [...command.split(' '), '--skip-install', '--skip-git'],
      this.folder,
    );
    this.pasteNext('Lock a route');
    const main = readFileSync(join(this.project, 'src/main.ts'), 'utf8');
    const onLoopback = "listen(Number(process.env.PORT), '127.0.0.1'); console.log('Listening');";
    expect(main).toMatch(/listen\(.*/);
    this.write('main.ts', main.replace(/listen\(.*/, onLoopback));
  }

  write(file: string, code: string): void {
    writeFileSync(join(this.project, 'src', file), code);
  }
}

jest.setTimeout(600_000);

it('has the decorator, the module and the install line of the README', () => {
  const shown =
    readFileSync(join(ROOT, 'README.md'), 'utf8').match(/^(@DistributedLock|LockModule|npm i ).*/gm) ?? [];
  expect(shown).toHaveLength(3);
  for (const line of shown) expect(readFileSync(join(ROOT, PAGE), 'utf8')).toContain(line);
});

describe('the walk-through, pasted into one application,', () => {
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

  async function expectShopAndJob(store: string): Promise<void> {
    expect(await (await post('shop/42')).text()).toBe('Sold 42');
    expect(await (await fetch(`http://127.0.0.1:${app.port}`)).text()).toBe('Hello World!');
    await eventually('the job has run', () => app.output.includes('Report written'));
    const command = 'node_modules/nestjs-distributed-lock/dist/cjs/cli/main.js';
    expect(await run(process.execPath, [command, 'jobs', '--url', store], app.project)).toContain(
      'Jobs.report',
    );
    expect(app.output).not.toMatch(/WARN|ERROR/);
  }

  async function expectLastItemSoldOnce(id: number): Promise<void> {
    const client = new Client(postgres.url);
    await client.connect();
    await client.query('INSERT INTO stock VALUES ($1, 1)', [id]).finally(() => client.end());
    const answers = await Promise.all([1, 2, 3].map(() => post(`stock/${id}`)));
    expect(answers.map(({ status }) => status).sort()).toEqual([201, 409, 409]);
  }

  it('answers over HTTP', async () => {
    expect(await (await post('shop/42')).text()).toBe('Sold 42');
  });

  it('passes its unit test', async () => {
    app.pasteNext('Write unit tests');
    const { transform } = jest.requireActual<{ transform: object }>(join(ROOT, 'jest.config.js'));
    const config = {
      rootDir: join(app.project, 'src'),
      testRegex: 'shop\\.spec\\.ts$',
      transform,
      transformIgnorePatterns: ['/node_modules/(?!@nestjs/)'],
      moduleNameMapper: { '^(\\.{1,2}/.*)\\.js$': '$1' },
    };
    const output = await runNode('jest/bin/jest.js', ['--config', JSON.stringify(config)], app.project);
    expect(output).toContain('1 passed');
  });

  it('runs and records its job', async () => {
    app.pasteNext('Run a job on one server');
    const module = readFileSync(join(app.project, 'src/app.module.ts'), 'utf8').replace(
      '})],',
      '}), JobsModule],',
    );
    app.write('app.module.ts', `import { JobsModule } from './jobs.module.js';\n${module}`);
    await app.restart();
    await expectShopAndJob(redis.url);
  });

  it('sells in a transaction, and keeps its route and job', async () => {
    app.pasteNext('Add a TypeORM transaction');
    await app.restart();
    await expectShopAndJob(redis.url);
    await expectLastItemSoldOnce(1);
  });

  it('does all that without Redis or its client', async () => {
    app.pasteNext('Leave Redis out');
    mkdirSync(join(app.project, 'node_modules/ioredis'));
    app.write('../node_modules/ioredis/index.js', "throw new Error('ioredis is not installed.');");
    await redis.stop();
    await app.restart();
    await expectShopAndJob(postgres.url);
    await expectLastItemSoldOnce(2);
    expect(app.output).toContain('transactions: in every call of typeormLock()');
    expect(app.sections).toEqual([]);
  });
});

/** @returns the path of the tarball */
async function packLibrary(folder: string): Promise<string> {
  await run(process.execPath, ['build-package.mjs'], LIBRARY);
  const output = await run('npm', ['pack', '--ignore-scripts', '--pack-destination', folder], LIBRARY);
  return join(folder, output.trim().split('\n').at(-1) ?? '');
}

function runNode(program: string, args: readonly string[], cwd: string): Promise<string> {
  return run(process.execPath, [join(MODULES, program), ...args], cwd);
}

function run(file: string, args: readonly string[], cwd: string): Promise<string> {
  return runTool({ file, args, cwd, env: { NODE_OPTIONS: '' } });
}
