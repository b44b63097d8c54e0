import { cpSync, mkdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { runTool } from '../../demo/databases/run-tool';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { compileProject } from '../support/compiler';
import { startCollector } from '../support/observe-collector';
import type { ServerCommand } from '../support/servers/server-process';
import { ThrowawayServer } from '../support/servers/throwaway-server';
import { addTo, additionsIn, mergeInto } from './additions';
import { blocksOf, ROOT } from './page';
import { type Section, sectionOf } from './readme-parts';

const MODULES = join(ROOT, 'node_modules');
const LIBRARY = join(ROOT, 'libs/lock');

/** A new Nest application with every default and the packed library, into which pages are pasted. */
export class PastedApplication extends ThrowawayServer {
  readonly project = join(this.folder, 'shop');

  /** A copy of `src` as Nest's CLI has generated it. */
  readonly starter = join(this.folder, 'starter');

  /** The environment variables that a page tells its reader to set. */
  readonly env: Record<string, string> = {};

  /** Takes the starter's telemetry. */
  collector?: Awaited<ReturnType<typeof startCollector>>;

  constructor(
    private readonly redisUrl: string,
    private readonly databaseUrl: string,
  ) {
    super(throwawayFolder('pasted-manual'));
  }

  /** Follows the README's example, with `typeormLock()`. */
  pasteReadme(): void {
    const starter = this.read('app.module.ts');
    this.paste(sectionOf('README.md', 'Sell the last item once'));
    this.write('app.module.ts', mergeInto(starter, this.read('app.module.ts')));
  }

  /** Follows the README's next section, which replaces `locks.ts`. */
  switchToRedis(): void {
    this.paste(sectionOf('README.md', 'Use Redis instead'));
  }

  /** Writes the files of a section, and makes its additions to `AppModule`. Those may be exports of `laterFiles`. */
  paste(section: Section, laterFiles: readonly string[] = []): void {
    const blocks = section.code.filter((code) => /^(ts|ini)\n/.test(code));
    for (const block of blocks) {
      const [, code = '', file = ''] = /^\w+\n((?:\/\/|#) (\S+)\n[^]*)/.exec(block) ?? [];
      const own = code
        .replace('redis://localhost:6379', this.redisUrl)
        .replace(/postgres:\/\/[^\s']+/, this.databaseUrl);
      this.write(file === '.env' ? '../.env' : file, file === 'main.ts' ? onLoopback(own) : own);
    }
    const files = [...blocks.map((block) => block.replace(/^\w+\n/, '')), ...laterFiles];
    this.write('app.module.ts', addTo(this.read('app.module.ts'), additionsIn(section.source), files));
  }

  override async stop(): Promise<void> {
    await super.stop();
    this.collector?.close();
  }

  async restart(): Promise<void> {
    await this.shutDown();
    compileProject(join(this.project, 'tsconfig.build.json'));
    await this.launch();
  }

  protected override async prepare(): Promise<void> {
    this.collector = await startCollector();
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
      env: {
        PORT: String(port),
        OBSERVE_ENDPOINT: this.collector?.endpoint,
        REDIS_URL: undefined,
        DATABASE_URL: undefined,
        NODE_OPTIONS: '',
        ...this.env,
      },
      ready: /Listening/,
    };
  }

  private async createProject(): Promise<void> {
    const [, command = ''] = /^npx @nestjs\/cli (.+) &&/.exec(blocksOf('docs/README.md', 'sh')[0]) ?? [];
    await runNode(
      '@nestjs/cli/bin/nest.js',
      [...command.split(' '), '--skip-install', '--skip-git'],
      this.folder,
    );
    const main = onLoopback(this.read('main.ts'));
    this.write('main.ts', main.replace('await app.listen', 'app.enableShutdownHooks();\n$&'));
    cpSync(join(this.project, 'src'), this.starter, { recursive: true });
  }

  read(file: string): string {
    return readFileSync(join(this.project, 'src', file), 'utf8');
  }

  write(file: string, code: string): void {
    writeFileSync(join(this.project, 'src', file), code);
  }
}

function onLoopback(main: string): string {
  return main.replace(
    /listen\(.*/,
    "listen(Number(process.env.PORT), '127.0.0.1'); console.log('Listening');",
  );
}

/** @returns the path of the tarball */
async function packLibrary(folder: string): Promise<string> {
  await run(process.execPath, ['build-package.mjs'], LIBRARY);
  const output = await run('npm', ['pack', '--ignore-scripts', '--pack-destination', folder], LIBRARY);
  return join(folder, output.trim().split('\n').at(-1) ?? '');
}

export function runNode(program: string, args: readonly string[], cwd: string): Promise<string> {
  return run(process.execPath, [join(MODULES, program), ...args], cwd);
}

export function run(file: string, args: readonly string[], cwd: string): Promise<string> {
  return runTool({ file, args, cwd, env: { NODE_OPTIONS: '' } });
}
