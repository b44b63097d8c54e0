import { cpSync, mkdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { runTool } from '../../demo/databases/run-tool';
import { throwawayFolder } from '../../demo/databases/unprivileged-user';
import { compileProject } from '../support/compiler';
import type { ServerCommand } from '../support/servers/server-process';
import { ThrowawayServer } from '../support/servers/throwaway-server';
import { Undertaker } from '../support/servers/undertaker';
import { ROOT } from './page';

const MODULES = join(ROOT, 'node_modules');
const LIBRARY = join(ROOT, 'libs/lock');

/** The shop of the tutorial, on a free port. */
class Shop extends ThrowawayServer {
  constructor(private readonly project: string) {
    super(throwawayFolder('tutorial-shop'));
  }

  protected command(port: number): ServerCommand {
    return {
      file: process.execPath,
      args: ['dist/main.js'],
      cwd: this.project,
      env: { PORT: String(port), NODE_OPTIONS: '', NO_COLOR: '1', DATABASE_URL: undefined },
      ready: /The shop is open/,
    };
  }
}

/** Does what the blocks of the tutorial say. It needs no network, because packages come from this project. */
export class TutorialReader {
  /** By their ports in the tutorial. */
  private readonly shops = new Map<string, Shop>();
  private readonly folder = throwawayFolder('tutorial');
  private readonly undertaker = new Undertaker(this.folder);
  private cwd = this.folder;

  constructor(private readonly databaseUrl: string) {}

  /** The first line is a comment with the path. */
  write(block: string): void {
    writeFileSync(this.fileOf(block), block.replace(/postgres:\/\/\S+/, this.databaseUrl));
  }

  /** Each part after `@@` must fit exactly one place. */
  change(diff: string): void {
    let code = readFileSync(this.fileOf(diff), 'utf8');
    for (const part of diff.split('@@\n').slice(1)) {
      const without = (mark: string) =>
        part.replace(new RegExp(`^\\${mark}.*\n`, 'gm'), '').replace(/^./gm, '');
      expect(code.split(without('+'))).toHaveLength(2);
      code = code.replace(without('+'), () => without('-'));
    }
    writeFileSync(this.fileOf(diff), code);
  }

  /** Resolves to what the command has printed. */
  async type(line: string): Promise<string> {
    const words = line.split(' ');
    if (line.startsWith('npx @nestjs/cli '))
      return this.tool('@nestjs/cli/bin/nest.js', ...words.slice(2), '--skip-install', '--skip-git');
    if (line.startsWith('node buyers.mjs '))
      return this.node(...words.slice(1).map((word) => String(this.shops.get(word)?.port ?? word)));
    if (line.startsWith('cd ')) this.cwd = join(this.cwd, words[1]);
    else if (line.startsWith('npm i git+file:')) await this.install(words.slice(3));
    else if (line === 'npm start') await this.restart();
    else if (line === 'PORT=3001 node dist/main.js') await this.start('3001');
    else throw new Error(`The test doesn't know the command "${line}".`);
    return '';
  }

  async close(): Promise<void> {
    await this.stopShops();
    await this.undertaker.finish();
  }

  private async install(packages: readonly string[]): Promise<void> {
    for (const name of packages) require.resolve(name);
    // Found from the project's folder, as if they were installed there.
    symlinkSync(MODULES, join(this.folder, 'node_modules'));
    const installed = join(this.cwd, 'node_modules/nestjs-distributed-lock');
    mkdirSync(installed, { recursive: true });
    cpSync(join(LIBRARY, 'package.json'), join(installed, 'package.json'));
    await runTool({
      file: process.execPath,
      args: ['build-package.mjs', join(installed, 'dist')],
      cwd: LIBRARY,
    });
  }

  private async restart(): Promise<void> {
    await this.stopShops();
    compileProject(join(this.cwd, 'tsconfig.build.json'));
    await this.start('3000');
  }

  private async start(port: string): Promise<void> {
    const shop = new Shop(this.cwd);
    this.shops.set(port, shop);
    await shop.start();
  }

  private async stopShops(): Promise<void> {
    await Promise.all([...this.shops.values()].map((shop) => shop.stop()));
    this.shops.clear();
  }

  private fileOf(block: string): string {
    return join(this.cwd, /^ ?(?:\/\/|#) (\S+)\n/.exec(block)?.[1] ?? '');
  }

  private tool(program: string, ...args: string[]): Promise<string> {
    return this.node(join(MODULES, program), ...args);
  }

  private node(...args: string[]): Promise<string> {
    return runTool({
      file: process.execPath,
      args,
      cwd: this.cwd,
      env: { NODE_OPTIONS: '', DATABASE_URL: undefined },
    });
  }
}
