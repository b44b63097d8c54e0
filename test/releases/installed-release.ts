import { type ChildProcess, fork } from 'node:child_process';
import { once } from 'node:events';
import { globSync, mkdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { ModuleKind, ScriptTarget, transpile } from 'typescript';
import { ROOT } from '../package/packed-library';
import { run } from '../package/program';
import type { Actions, Store } from './release.worker';

/** A project that has installed one release of the library. Its other packages are those of this repository. */
export class InstalledRelease {
  private readonly processes: ReleaseProcess[] = [];

  constructor(readonly project: string) {}

  /** Packs a commit, or the working tree, and installs it below an empty folder. */
  static async pack(folder: string, commit?: string): Promise<InstalledRelease> {
    const tool = (cwd: string, file: string, ...args: string[]) => run({ file, args, cwd, limit: 600_000 });
    const project = join(folder, 'project');
    const installed = join(project, 'node_modules/nestjs-distributed-lock');
    mkdirSync(installed, { recursive: true });
    symlinkSync(join(ROOT, 'node_modules'), join(folder, 'node_modules'));
    if (commit !== undefined) {
      await tool(ROOT, 'git', 'archive', '--prefix=source/', '--output', join(folder, 'source.tar'), commit);
      await tool(folder, 'tar', 'xf', 'source.tar');
      symlinkSync(join(ROOT, 'node_modules'), join(folder, 'source/node_modules'));
    }
    const library = join(commit === undefined ? ROOT : join(folder, 'source'), 'libs/lock');
    const packed = await tool(library, 'npm', 'pack', '--pack-destination', folder);
    await tool(
      installed,
      'tar',
      'xf',
      join(folder, packed.trim().split('\n').at(-1) ?? ''),
      '--strip-components=1',
    );
    const worker = readFileSync(join(__dirname, 'release.worker.ts'), 'utf8');
    writeFileSync(
      join(project, 'worker.cjs'),
      transpile(worker, { module: ModuleKind.CommonJS, target: ScriptTarget.ES2022, esModuleInterop: true }),
    );
    return new InstalledRelease(project);
  }

  /** Starts a process, and with a store its application. */
  async start(store?: Store): Promise<ReleaseProcess> {
    const started = new ReleaseProcess(
      fork(join(this.project, 'worker.cjs'), {
        cwd: this.project,
        execArgv: [],
        env: { ...process.env, NODE_ENV: 'test' },
      }),
    );
    this.processes.push(started);
    if (store !== undefined) await started.ask('start', store);
    return started;
  }

  /** Kills its processes, so that what they hold stays in the store. */
  async kill(): Promise<void> {
    await Promise.all(this.processes.splice(0).map((started) => started.kill()));
  }

  /** Returns the JavaScript of the installed package as one text. */
  code(): string {
    const files = globSync('node_modules/nestjs-distributed-lock/dist/**/*.js', { cwd: this.project });
    return files
      .sort()
      .map((file) => readFileSync(join(this.project, file), 'utf8'))
      .join('');
  }

  /** Runs Node in the project, and resolves to what it printed. */
  node(args: readonly string[]): Promise<string> {
    return run({ file: process.execPath, args, cwd: this.project, limit: 300_000 });
  }
}

export class ReleaseProcess {
  private readonly ended: Promise<unknown>;
  private asked = 0;

  constructor(private readonly child: ChildProcess) {
    this.ended = once(child, 'exit');
  }

  ask<Name extends keyof Actions>(
    action: Name,
    ...args: Parameters<Actions[Name]>
  ): ReturnType<Actions[Name]> {
    const id = (this.asked += 1);
    return new Promise<unknown>((resolve, reject) => {
      const listen = (answer: { id: number; value?: unknown; error?: string }): void => {
        if (answer.id !== id) return;
        this.child.off('message', listen);
        if (answer.error === undefined) resolve(answer.value);
        else reject(new Error(answer.error));
      };
      this.child.on('message', listen).send([id, action, args]);
      void this.ended.then(() => reject(new Error(`The process ended during ${action}.`)));
    }) as ReturnType<Actions[Name]>;
  }

  async kill(): Promise<void> {
    this.child.kill('SIGKILL');
    await this.ended;
  }
}
