import { mkdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { runTool } from '../../demo/databases/run-tool';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { startRedis } from '../support/servers/redis-server';
import type { ServerCommand } from '../support/servers/server-process';
import { sharedPostgres } from '../support/servers/shared-server';
import { ThrowawayServer } from '../support/servers/throwaway-server';
import { ROOT, snippetsOf } from './page';

const MODULES = join(ROOT, 'node_modules');
const LIBRARY = join(ROOT, 'libs/lock');

/** The starter's main.ts, with what the README says of JobsModule, and the module that reads REDIS_URL tried first. */
const MAIN = `import { NestFactory } from '@nestjs/core';
import { LockService } from 'nestjs-distributed-lock';
import { AppModule } from './app.module.js';
import { AppModule as ConfiguredModule } from './configured.module.js';
import { JobsModule } from './jobs.module.js';

const configured = await NestFactory.createApplicationContext(ConfiguredModule);
await configured.get(LockService).run('stock:42', () => undefined);
await configured.close();

const app = await NestFactory.create({ module: class {}, imports: [AppModule, JobsModule] });
await app.listen(Number(process.env.PORT), '127.0.0.1');
console.log('Listening');
`;

/** Sells the last item in a transaction. The lock table is created by `synchronize`. */
const SALE = `import { NestFactory } from '@nestjs/core';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { Stock } from './stock.entity.js';
import { StockService } from './stock.service.js';

const { POSTGRES_URL: url, REDIS_URL } = process.env;
const locks = { strategy: redisLock({ url: REDIS_URL }), transactions: typeormTransactions() };
const app = await NestFactory.createApplicationContext({
  module: class {},
  imports: [
    TypeOrmModule.forRoot({ type: 'postgres', url, entities: [Stock], synchronize: true }),
    TypeOrmModule.forFeature([Stock]),
    LockModule.forRoot(locks),
  ],
  providers: [StockService],
});
await app.get(DataSource).getRepository(Stock).insert({ id: 1, name: 'ticket', quantity: 1 });
const sales = await Promise.allSettled([1, 2].map(() => app.get(StockService).decrease(1)));
console.log(sales.map((sale) => (sale.status === 'fulfilled' ? 'sold' : sale.reason.message)).join(', '));
await app.close();
`;

/** The README's files without a name, by a word in their code. */
const UNNAMED = { ConfigService: 'configured.module.ts', InjectRepository: 'stock.service.ts' };

/** A new Nest application with the packed library and the files of the README. */
class ReadmeApplication extends ThrowawayServer {
  readonly project = join(this.folder, 'shop');

  constructor(readonly redisUrl: string) {
    super(throwawayFolder('readme'));
  }

  protected override async prepare(): Promise<void> {
    // Found from the project's folder, as if they were installed there.
    symlinkSync(MODULES, join(this.folder, 'node_modules'));
    const [tarball] = await Promise.all([packLibrary(this.folder), this.createProject()]);
    const installed = join(this.project, 'node_modules/nestjs-distributed-lock');
    mkdirSync(installed, { recursive: true });
    await run('tar', ['-xzf', tarball, '--strip-components=1'], installed);
    await runNode('typescript/bin/tsc', ['-p', 'tsconfig.build.json', '--types', 'node'], this.project);
  }

  protected command(port: number): ServerCommand {
    return {
      file: process.execPath,
      args: ['dist/main.js'],
      cwd: this.project,
      env: { PORT: String(port), REDIS_URL: this.redisUrl, NODE_OPTIONS: '' },
      ready: /Listening[^]*Report written/, // the job has run
    };
  }

  private async createProject(): Promise<void> {
    const options = ['--skip-install', '--skip-git', '--skip-tests', '--package-manager', 'npm'];
    await runNode('@nestjs/cli/bin/nest.js', ['new', 'shop', ...options], this.folder);
    for (const { file, code } of snippetsOf('README.md')) {
      const [, name = ''] = Object.entries(UNNAMED).find(([word]) => code.includes(word)) ?? [];
      this.write(file ?? name, code.replace('redis://localhost:6379', this.redisUrl));
    }
    this.write('main.ts', MAIN);
    this.write('sale.ts', SALE);
    this.write('stock.entity.ts', readFileSync(join(ROOT, 'src/stock/stock.entity.ts'), 'utf8'));
  }

  private write(file: string, code: string): void {
    writeFileSync(join(this.project, 'src', file), code);
  }
}

describe('a new Nest application with the code of the README', () => {
  let app: ReadmeApplication;

  beforeAll(async () => {
    const redis = await startRedis();
    app = new ReadmeApplication(redis.url);
    await app.start();
  }, 600_000);

  it('answers over HTTP and runs its job', async () => {
    const answer = await fetch(`http://127.0.0.1:${app.port}/shop/42`, { method: 'POST' });
    expect(await answer.text()).toBe('Sold 42');
  });

  it('sells the last item once in a transaction', async () => {
    const postgres = await sharedPostgres();
    const env = { POSTGRES_URL: postgres.url, REDIS_URL: app.redisUrl, NODE_OPTIONS: '' };
    const output = await runTool({ file: process.execPath, args: ['dist/sale.js'], cwd: app.project, env });
    expect(output).toContain('sold, Sold out');
    await postgres.stop();
  }, 120_000);

  it('passes its unit test', async () => {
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
  }, 120_000);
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
