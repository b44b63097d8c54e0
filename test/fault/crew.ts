import { type ChildProcess, fork } from 'node:child_process';
import { once } from 'node:events';
import { join } from 'node:path';
import { pauseProcess } from '../../libs/lock/src/testing/strategy-contract/process-contender';
import { compiledWorker } from '../support/compiled-worker';
import { OUTSIDE_TESTS } from '../support/outside-tests';
import { TcpProxy } from '../support/tcp-proxy';
import type { WorkerCommand, WorkerPlan } from './caller';

/** The part of the plan that all workers share. */
export type CrewPlan = Omit<WorkerPlan, 'process' | 'life' | 'urls' | 'mode'>;

interface Post {
  readonly proxies: readonly TcpProxy[];
  readonly urls: readonly string[];
  worker: WorkerProcess | undefined;
}

/** Milliseconds that a worker may take to shut down. */
const LEAVE_LIMIT = 20_000;

/** The workers of a round. Each has its own proxies to the servers, and can be started several times. */
export class Crew {
  private readonly posts = new Map<string, Post>();
  private readonly complaints: string[] = [];
  private dismissed = false;

  static async gather(plan: CrewPlan, names: readonly string[], urls: readonly string[]): Promise<Crew> {
    const crew = new Crew(plan);
    try {
      for (const name of names) crew.posts.set(name, await openPost(urls));
      await Promise.all(names.map((name) => crew.start(name, 1, 'work')));
    } catch (error) {
      await crew.dismiss();
      throw error;
    }
    return crew;
  }

  private constructor(private readonly plan: CrewPlan) {}

  /** Workers that ended without a command, or did not end after one. */
  get troubles(): readonly string[] {
    return this.complaints;
  }

  worker(name: string): WorkerProcess {
    const { worker } = this.post(name);
    if (worker === undefined) throw new Error(`${name} was never started.`);
    return worker;
  }

  proxies(name: string): readonly TcpProxy[] {
    return this.post(name).proxies;
  }

  /** Shuts a worker down while it works. */
  async leave(name: string): Promise<void> {
    const worker = this.worker(name);
    worker.tell('leave');
    await this.ends(worker, LEAVE_LIMIT);
  }

  /** Starts a worker again. */
  async revive(name: string): Promise<void> {
    if (this.dismissed) return;
    await this.start(name, this.worker(name).plan.life + 1, 'work');
  }

  /** Lets all workers finish their calls and end. */
  async stop(limit: number): Promise<void> {
    const workers = [...this.posts.values()].flatMap(({ worker }) => worker ?? []);
    workers.forEach((worker) => worker.tell('stop'));
    await Promise.all(workers.map((worker) => this.ends(worker, limit)));
  }

  /** Starts another worker, which takes each lock once. */
  async probe(name: string, urls: readonly string[], limit: number): Promise<void> {
    this.posts.set(name, await openPost(urls));
    const worker = await this.start(name, 1, 'probe');
    await this.ends(worker, limit);
  }

  /** Kills all workers that still run. */
  async dismiss(): Promise<void> {
    this.dismissed = true;
    const posts = [...this.posts.values()];
    await Promise.all(posts.map(async ({ worker }) => worker?.kill()));
    await Promise.all(posts.flatMap(({ proxies }) => proxies.map((proxy) => proxy.close())));
    this.posts.clear();
  }

  private async start(name: string, life: number, mode: WorkerPlan['mode']): Promise<WorkerProcess> {
    const post = this.post(name);
    const seed = this.plan.seed + [...this.posts.keys()].indexOf(name) * 100 + life;
    const worker = await WorkerProcess.start({
      ...this.plan,
      process: name,
      life,
      mode,
      seed,
      urls: post.urls,
    });
    post.worker = worker;
    void worker.gone.then(() => {
      // A probe ends by itself.
      if (worker.endedUnasked && mode === 'work')
        this.complaints.push(`${name} ended unasked:\n${worker.said}`);
    });
    if (this.dismissed) await worker.kill();
    return worker;
  }

  /** The worker must end by itself. If the strategy left something open, it doesn't. */
  private async ends(worker: WorkerProcess, limit: number): Promise<void> {
    const { process } = worker.plan;
    let timer: NodeJS.Timeout | undefined;
    const late = new Promise<'late'>((resolve) => (timer = setTimeout(() => resolve('late'), limit)));
    const outcome = await Promise.race([worker.gone, late]);
    clearTimeout(timer);
    if (outcome === 'late') {
      this.complaints.push(`${process} did not end by itself within ${limit} ms:\n${worker.said}`);
      await worker.kill();
    } else if (!worker.endedWell) {
      this.complaints.push(`${process} ended with an error:\n${worker.said}`);
    }
  }

  private post(name: string): Post {
    const post = this.posts.get(name);
    if (post === undefined) throw new Error(`There is no worker ${name}.`);
    return post;
  }
}

async function openPost(urls: readonly string[]): Promise<Post> {
  const proxies = await Promise.all(
    urls.map((url) => TcpProxy.open({ host: new URL(url).hostname, port: Number(new URL(url).port) })),
  );
  return {
    proxies,
    urls: urls.map((url, index) => {
      const address = new URL(url);
      address.port = String(proxies[index]?.port);
      return address.href;
    }),
    worker: undefined,
  };
}

const KEPT_OUTPUT = 8_000;
/** Milliseconds. A busy machine takes long to start a process. */
const START_LIMIT = 60_000;

/** The compiled worker. */
let workerFile: string | undefined;

/** The process of a worker. */
export class WorkerProcess {
  /** Resolves when the process has ended. */
  readonly gone: Promise<void>;
  private output = '';
  private isGone = false;
  private isToldToEnd = false;

  static async start(plan: WorkerPlan): Promise<WorkerProcess> {
    workerFile ??= compiledWorker(join(__dirname, 'fault-worker.ts'));
    const child = fork(workerFile, [JSON.stringify(plan)], {
      execArgv: ['--max-semi-space-size=4'],
      env: { ...process.env, ...OUTSIDE_TESTS, NO_COLOR: '1' },
      stdio: ['ignore', 'pipe', 'pipe', 'ipc'],
    });
    const worker = new WorkerProcess(child, plan);
    await worker.ready();
    return worker;
  }

  private constructor(
    private readonly child: ChildProcess,
    readonly plan: WorkerPlan,
  ) {
    for (const stream of [child.stdout, child.stderr]) {
      stream?.on(
        'data',
        (data: Buffer) => (this.output = (this.output + data.toString()).slice(-KEPT_OUTPUT)),
      );
    }
    this.gone = once(child, 'exit').then(() => {
      this.isGone = true;
    });
  }

  get alive(): boolean {
    return !this.isGone;
  }

  /** Whether it ended by itself and without an error. */
  get endedWell(): boolean {
    return this.child.exitCode === 0;
  }

  /** The end of its output. */
  get said(): string {
    return this.output;
  }

  /** Whether it ended without a command, for example because of an uncaught error. */
  get endedUnasked(): boolean {
    return this.isGone && !this.isToldToEnd;
  }

  tell(command: WorkerCommand): void {
    this.isToldToEnd = true;
    if (this.child.connected) this.child.send(command, () => undefined);
  }

  async kill(): Promise<void> {
    this.isToldToEnd ||= this.alive;
    this.child.kill('SIGKILL');
    await this.gone;
  }

  /** @returns a function that resumes the process. */
  pause(): Promise<() => Promise<void>> {
    return pauseProcess(this.child);
  }

  private async ready(): Promise<void> {
    let limit: NodeJS.Timeout | undefined;
    const late = new Promise<never>((_, reject) => {
      limit = setTimeout(() => reject(new Error(`${this.plan.process} did not start.`)), START_LIMIT);
    });
    const ended = this.gone.then(() => {
      throw new Error(`${this.plan.process} ended at its start:\n${this.output}`);
    });
    try {
      await Promise.race([once(this.child, 'message'), late, ended]);
    } catch (error) {
      await this.kill();
      throw error;
    } finally {
      clearTimeout(limit);
    }
  }
}
