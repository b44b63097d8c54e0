import { cpSync, existsSync, mkdirSync, readFileSync, renameSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { deadLinksOf, manualIn } from '../docs/links.js';
import { snippetsOf } from '../docs/page.js';
import type { Consumer, Format, FurtherServer, Installer, Resolution } from './consumers.js';
import { ROOT } from './packed-library.js';
import { copyPrisma8Client, generatePrismaClient, generateRustClients } from './prisma-client.js';
import { endingOf, type Program, run } from './program.js';
import provideAll from '../support/servers/provide-all.js';

const LIBRARY = 'nestjs-distributed-lock';
const JEST_PROGRAM = join(ROOT, 'node_modules/jest/bin/jest.js');

const INSTALLS: Readonly<Record<Installer, readonly string[]>> = {
  // The machine's settings must not hide a conflict of peers.
  npm: 'npm install --no-audit --no-fund --prefer-offline --no-legacy-peer-deps --loglevel=error'.split(' '),
  pnpm: 'npx --yes pnpm@10 install'.split(' '),
  Yarn: 'npx --yes yarn@1 install --non-interactive'.split(' '),
};

/** The scene prints this at its end. Without it, a scene that ended too early could pass with code 0. */
const PLAYED = 'played to the end';

const MAIN = `import { play } from './play.js';
play().then(
  () => process.stdout.write('${PLAYED}\\n'),
  (error: unknown) => {
    console.error(error);
    process.exitCode = 1;
  },
);
`;

const JEST = `import { play } from './play.js';
declare function it(title: string, test: () => Promise<void>, limit: number): void;
it('plays', () => play(), 60_000);
`;

/** The addresses of the servers, and what only this scene uses on them. */
export type SceneEnvironment = Readonly<
  Record<'REDIS_URL' | 'QUORUM_URLS' | 'POSTGRES_URL' | 'LOCK_PREFIX', string> &
    Partial<Record<FurtherServer, string>>
>;

/** A consumer's project in a folder of its own: installed, compiled by its own tsc, run. */
export class ConsumerProject {
  constructor(
    readonly consumer: Consumer,
    readonly folder: string,
  ) {}

  /** Installs the library from a `file:` or git URL, the consumer's own packages, and nothing else. */
  async install(source: string): Promise<string> {
    const { dependencies, formats, without, fromGit, installer = 'npm' } = this.consumer;
    mkdirSync(this.folder, { recursive: true });
    this.write('package.json', {
      ...{ name: 'consumer', private: true },
      dependencies: { ...dependencies, [LIBRARY]: source },
    });
    // From git, `prepare` builds the library.
    const [file, ...args] = [...INSTALLS[installer], ...(fromGit ? [] : ['--ignore-scripts'])];
    await run({ file, args, cwd: this.folder, limit: 600_000 });
    const uninvited = without.filter((name) => existsSync(join(this.folder, 'node_modules', name)));
    if (uninvited.length > 0) throw new Error(`Installed without being asked for: ${uninvited.join(', ')}`);
    if (this.consumer.play === 'rust-engine') await generateRustClients(this.folder);
    else if ('prisma' in dependencies)
      await generatePrismaClient(this.folder, this.manifestOf('prisma').version);
    for (const format of formats) this.lay(format);
    const { version } = this.manifestOf('@nestjs/core');
    return version;
  }

  /** Follows the links of the installed manual. */
  checkManual(): string {
    const installed = join(this.folder, 'node_modules', LIBRARY);
    const pages = manualIn(ROOT);
    const dead = pages.flatMap((page) =>
      deadLinksOf(join(installed, page)).map((link) => `${page}: ${link}`),
    );
    if (dead.length > 0) throw new Error(`Dead links:\n${dead.join('\n')}`);
    return `${pages.length} pages`;
  }

  /** Compiles the scene, and checks its types. */
  async compile(format: Format): Promise<string> {
    const [resolution] = this.consumer.resolutions;
    await run(this.tsc(format, resolution, { noEmit: false }));
    return `tsc ${this.manifestOf('typescript').version}`;
  }

  /** Type-checks the scene. */
  async check(format: Format, resolution: Resolution): Promise<string> {
    await run(this.tsc(format, resolution, { noEmit: true }));
    return 'clean';
  }

  /**
   * Type-checks the library's declarations, too. Other packages' declarations may fail, because their optional packages
   * are missing.
   */
  async checkDeclarations(format: Format): Promise<string> {
    const [resolution] = this.consumer.resolutions;
    const { output } = await endingOf(this.tsc(format, resolution, { noEmit: true, skipLibCheck: false }));
    const ours = output
      .split('\n')
      .filter((line) => /error TS/.test(line) && isOurs(line, this.consumer.play));
    if (ours.length > 0) throw new Error(ours.join('\n'));
    return 'clean';
  }

  /** Runs the scene in a process of its own, which must end by itself. */
  async play(file: string, environment: SceneEnvironment, cwd = this.folder): Promise<string> {
    const started = performance.now();
    const output = await run({
      file: process.execPath,
      args: [file],
      cwd,
      env: { ...environment, NODE_OPTIONS: '--unhandled-rejections=strict' },
      limit: 90_000,
    });
    if (!output.includes(PLAYED)) throw new Error(`The process ended before the scene did:\n${output}`);
    return `${((performance.now() - started) / 1_000).toFixed(1)} s`;
  }

  /** Runs the scene in jest: as CommonJS, where jest has to compile the packages that are ESM only, or as ESM. */
  async jest(format: Format, environment: SceneEnvironment): Promise<string> {
    const isEsmOnly = this.manifestOf('@nestjs/core').type === 'module';
    const swc = [require.resolve('@swc/jest'), { module: { type: 'commonjs' }, jsc: { target: 'es2022' } }];
    const compiles = format === 'CommonJS' && isEsmOnly;
    const config = {
      rootDir: join(this.folder, folderOf(format)),
      testRegex: 'play\\.jest\\.js$',
      transform: compiles ? { '^.+\\.js$': swc } : {},
      transformIgnorePatterns: ['/node_modules/(?!@nestjs/|@mikro-orm/)'],
    };
    await run({
      file: process.execPath,
      args: [JEST_PROGRAM, '--config', JSON.stringify(config), '--runInBand'],
      cwd: this.folder,
      env: {
        ...environment,
        NODE_OPTIONS: format === 'ESM' ? '--experimental-vm-modules' : '',
        JEST_WORKER_ID: '1',
      },
      limit: 60_000,
    });
    return 'passed';
  }

  /** Runs tests of the library itself with the TypeORM of this project. */
  async spec(files: readonly string[]): Promise<string> {
    const ours = createRequire(join(ROOT, 'package.json'))('./jest.config.js') as {
      readonly moduleNameMapper: object;
    };
    await provideAll();
    const config = {
      ...ours,
      projects: undefined,
      moduleNameMapper: { ...ours.moduleNameMapper, '^typeorm$': join(this.folder, 'node_modules/typeorm') },
    };
    await run({
      file: process.execPath,
      args: [
        JEST_PROGRAM,
        '--config',
        JSON.stringify(config),
        '--runInBand',
        ...files.map((file) => join(ROOT, file)),
      ],
      cwd: ROOT,
      limit: 240_000,
    });
    return `TypeORM ${this.manifestOf('typeorm').version}`;
  }

  /** Does something while the installed packages are hidden, because a bundle may remember their path and read them. */
  async withoutModules<T>(work: () => Promise<T>): Promise<T> {
    const modules = join(this.folder, 'node_modules');
    renameSync(modules, `${modules}.away`);
    try {
      return await work();
    } finally {
      renameSync(`${modules}.away`, modules);
    }
  }

  main(format: Format): string {
    return join(this.folder, folderOf(format), 'main.js');
  }

  private lay(format: Format): void {
    const folder = join(this.folder, folderOf(format));
    mkdirSync(folder);
    if (format === 'ESM') writeFileSync(join(folder, 'package.json'), '{ "type": "module" }\n');
    cpSync(join(__dirname, `consumer/${this.consumer.play}.play.ts`), join(folder, 'play.ts'));
    if (this.consumer.play === 'prisma-8') copyPrisma8Client(folder);
    writeFileSync(join(folder, 'main.ts'), MAIN);
    writeFileSync(join(folder, 'play.jest.ts'), JEST);
    for (const [page, files] of Object.entries(this.consumer.examples ?? {})) {
      for (const file of files) {
        const code = snippetsOf(page).find((snippet) => snippet.file === file)?.code ?? '';
        writeFileSync(join(folder, file), code);
      }
    }
  }

  private tsc(format: Format, resolution: Resolution, options: Readonly<Record<string, boolean>>): Program {
    const { name, module, moduleResolution } = resolution;
    const config = `tsconfig.${folderOf(format)}.${name}.${Object.values(options).join('-')}.json`;
    this.write(config, {
      compilerOptions: {
        ...{ target: 'es2022', module, moduleResolution, strict: true, skipLibCheck: true, types: ['node'] },
        ...{ experimentalDecorators: true, emitDecoratorMetadata: true, esModuleInterop: true },
        ...options,
      },
      files: ['main.ts', 'play.jest.ts'].map((file) => join(folderOf(format), file)),
    });
    const tsc = join(this.folder, 'node_modules/typescript/bin/tsc');
    return { file: process.execPath, args: [tsc, '-p', config], cwd: this.folder, limit: 180_000 };
  }

  private manifestOf(name: string): { readonly version: string; readonly type?: string } {
    return JSON.parse(readFileSync(join(this.folder, 'node_modules', name, 'package.json'), 'utf8')) as never;
  }

  private write(file: string, content: object): void {
    writeFileSync(join(this.folder, file), `${JSON.stringify(content, undefined, 2)}\n`);
  }
}

function folderOf(format: Format): string {
  return format === 'ESM' ? 'esm' : 'cjs';
}

/** The scene's entries load only declarations whose packages are installed. */
function isOurs(line: string, play: string): boolean {
  return line.includes(`node_modules/${LIBRARY}/`) || line.includes(`${play}.ts`);
}
