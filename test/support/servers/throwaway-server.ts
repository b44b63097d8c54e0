import { freePort } from '../../../demo/databases/free-port';
import { type ServerCommand, ServerProcess, ServerStartError } from './server-process';
import { Undertaker } from './undertaker';

const PORT_ATTEMPTS = 10;

/** The servers that a test file has started. The test environment, which is outside the sandbox, finds them here. */
const REGISTRY = Symbol.for('nestjs-distributed-lock:throwaway-servers');

/**
 * A server on a free loopback port, with a folder that is removed with it. If a test doesn't call `stop()`, it is stopped
 * at the end of the test file, or when this process ends.
 */
export abstract class ThrowawayServer {
  readonly host: string = '127.0.0.1';
  /** Ends it for good, instead of the `stopSignal` of its command. */
  protected readonly finalSignal?: NodeJS.Signals;
  private currentPort: number | undefined;
  private process: ServerProcess | undefined;
  private starting: Promise<void> | undefined;
  private readonly undertaker: Undertaker;

  protected constructor(readonly folder: string) {
    this.undertaker = new Undertaker(folder);
    startedServers(globalThis).add(this);
  }

  get port(): number {
    if (this.currentPort === undefined) throw new Error('The server was not started.');
    return this.currentPort;
  }

  get pid(): number {
    return this.running().pid;
  }

  /** The last lines that the server wrote. */
  get output(): string {
    return this.process?.output ?? '';
  }

  /** Starts the server for the first time. If that fails, its folder is removed. */
  async start(): Promise<void> {
    try {
      this.starting = this.prepare().then(() => this.launch());
      await this.starting;
      if (!startedServers(globalThis).has(this)) throw new Error('The server was stopped while it started.');
    } catch (error) {
      await this.stop();
      throw error;
    }
  }

  /** Stops the server and removes its data. Can be called again. */
  async stop(): Promise<void> {
    if (!startedServers(globalThis).delete(this)) return;
    await this.starting?.catch(() => undefined);
    this.process?.resume();
    await this.process?.stop(this.finalSignal);
    await this.undertaker.finish();
  }

  /** Kills the server with SIGKILL. Its data stays for a `restart`. */
  async kill(): Promise<void> {
    await this.process?.kill();
  }

  /** Pauses the server with SIGSTOP. Its connections stay open, without an answer. */
  pause(): void {
    this.running().pause();
  }

  resume(): void {
    this.running().resume();
  }

  /** Shuts the server down, so that it can save its data. */
  protected async shutDown(): Promise<void> {
    this.process?.resume();
    await this.process?.stop();
  }

  /** Starts the process. A restart uses the same port. */
  protected async launch(): Promise<void> {
    const keptPort = this.currentPort;
    for (let attempt = 1; ; attempt += 1) {
      const port = keptPort ?? (await freePort());
      try {
        this.process = await ServerProcess.start(this.command(port), (server) => this.entrust(server));
        this.currentPort = port;
        return;
      } catch (error) {
        const again = error instanceof ServerStartError && error.portTaken && attempt < PORT_ATTEMPTS;
        if (!again) throw error;
        await new Promise((resolve) => setTimeout(resolve, keptPort === undefined ? 0 : 200));
      }
    }
  }

  /** Writes the files that the server needs to start. */
  protected async prepare(): Promise<void> {}

  protected abstract command(port: number): ServerCommand;

  private entrust(server: ServerProcess): void {
    this.undertaker.watch(server.pid);
    void server.ended.then(() => this.undertaker.watch(undefined));
  }

  private running(): ServerProcess {
    if (this.process?.alive !== true) throw new Error('The server is not running.');
    return this.process;
  }
}

/** Stops the servers that the code of this realm has started and not stopped. */
export async function stopServersOf(realm: object): Promise<void> {
  await Promise.all([...startedServers(realm)].map((server) => server.stop()));
}

interface Stoppable {
  stop(): Promise<void>;
}

/** What {@link stopServersOf} will stop. */
export function startedServers(realm: object): Set<Stoppable> {
  const registered = realm as { [REGISTRY]?: Set<Stoppable> };
  return (registered[REGISTRY] ??= new Set());
}
