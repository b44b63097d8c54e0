import { type ChildProcess, spawn } from 'node:child_process';
import { eventually } from '../eventually';
import { childrenOf, isAlive, pauseProcess, sendSignal } from './process-tree';
import { unref } from './undertaker';

/** How to start a server. */
export interface ServerCommand {
  readonly file: string;
  readonly args: readonly string[];
  readonly cwd: string;
  readonly env?: NodeJS.ProcessEnv;
  readonly user?: { readonly uid: number; readonly gid: number };
  /** Matches the line of its log that says that it is ready. */
  readonly ready: RegExp;
  /** The signal that ends it. @defaultValue SIGTERM */
  readonly stopSignal?: NodeJS.Signals;
}

/** Milliseconds that a server may take to start on a busy machine. */
const START_LIMIT = 110_000;
const STOP_LIMIT = 10_000;
const KEPT_LOG_LENGTH = 20_000;

/** The server ended before it was ready. */
export class ServerStartError extends Error {
  readonly portTaken: boolean;

  constructor(command: ServerCommand, reason: string, log: string) {
    super(`${command.file} ${reason}:\n${log.trim()}`);
    this.name = 'ServerStartError';
    this.portTaken = /address already in use|in use by another|eaddrinuse/i.test(log);
  }
}

/** The process of a server, with its children. */
export class ServerProcess {
  readonly pid: number;
  /** Resolves when the process has ended. */
  readonly ended: Promise<void>;
  private isEnded = false;
  private log = '';

  /** Resolves when the server is ready. `started` gets the process before that. */
  static async start(
    command: ServerCommand,
    started: (server: ServerProcess) => void,
  ): Promise<ServerProcess> {
    const child = spawn(command.file, command.args, {
      cwd: command.cwd,
      env: { ...process.env, ...command.env },
      ...command.user,
      detached: true, // Ctrl-C stops the tests, and they, or their undertaker, stop the server.
      stdio: ['ignore', 'pipe', 'pipe'],
    });
    const { pid } = child;
    if (pid === undefined) throw await spawnError(child);
    const server = new ServerProcess(child, pid, command.stopSignal ?? 'SIGTERM');
    started(server);
    await server.becomesReady(command, child);
    return server;
  }

  private constructor(
    child: ChildProcess,
    pid: number,
    private readonly stopSignal: NodeJS.Signals,
  ) {
    this.pid = pid;
    this.ended = new Promise((resolve) => {
      child.once('exit', () => {
        this.isEnded = true;
        resolve();
      });
    });
    child.unref();
    for (const stream of [child.stdout, child.stderr]) {
      stream?.on('data', (chunk: Buffer) => {
        this.log = (this.log + chunk.toString()).slice(-KEPT_LOG_LENGTH);
      });
      unref(stream);
    }
  }

  get alive(): boolean {
    return !this.isEnded;
  }

  /** The last lines that the server wrote. */
  get output(): string {
    return this.log;
  }

  /** Ends the server. Kills it if it doesn't end by itself. */
  async stop(signal = this.stopSignal): Promise<void> {
    if (this.isEnded) return;
    const limit = setTimeout(() => this.signal('SIGKILL'), STOP_LIMIT);
    this.signal(signal);
    await this.waitForExit();
    clearTimeout(limit);
  }

  /** Kills the server and its children, as a power failure would. */
  async kill(): Promise<void> {
    const children = this.children();
    this.signal('SIGKILL');
    children.forEach((pid) => sendSignal(pid, 'SIGKILL'));
    await this.waitForExit();
    await eventually('its children end', () => !children.some(isAlive), STOP_LIMIT);
  }

  /** Pauses the server and its children. The parent comes first, because it could start more of them. */
  pause(): void {
    if (this.isEnded) return;
    pauseProcess(this.pid);
    this.children().forEach(pauseProcess);
  }

  resume(): void {
    this.children().forEach((pid) => sendSignal(pid, 'SIGCONT'));
    this.signal('SIGCONT');
  }

  private signal(name: NodeJS.Signals): void {
    if (!this.isEnded) sendSignal(this.pid, name);
  }

  /** The children of the server. A signal to the process group would miss those of PostgreSQL. */
  private children(): number[] {
    return this.isEnded ? [] : childrenOf(this.pid);
  }

  private async waitForExit(): Promise<void> {
    // The child doesn't keep this process running, so a timer has to.
    const alive = setInterval(() => undefined, 1_000);
    await this.ended;
    clearInterval(alive);
  }

  private async becomesReady(command: ServerCommand, child: ChildProcess): Promise<void> {
    const settled = (): boolean => command.ready.test(this.log) || this.isEnded;
    const inTime = await eventually('it is ready', settled, START_LIMIT).then(
      () => true,
      () => false,
    );
    if (inTime && !this.isEnded) return;
    if (!this.isEnded) await this.kill();
    const reason = inTime
      ? `ended with ${child.exitCode ?? child.signalCode} before it was ready`
      : `was not ready within ${START_LIMIT} ms`;
    throw new ServerStartError(command, reason, this.log);
  }
}

function spawnError(child: ChildProcess): Promise<Error> {
  return new Promise((resolve) => child.once('error', resolve));
}
