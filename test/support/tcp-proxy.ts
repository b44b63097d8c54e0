import { once } from 'node:events';
import { join } from 'node:path';
import { Worker } from 'node:worker_threads';
import { compiledWorker } from './compiled-worker';
import type { Command, ThreadData } from './tcp-proxy.worker';
import type { Delay, StaleWay, Target } from './tcp-relay';

/** It only ends the wait for a thread that has crashed. */
const MAX_COMMAND_MS = 60_000;

/**
 * A `TcpRelay` in a thread of its own, so that data flows on while the test's event loop is blocked. Otherwise
 * every pause of a test would look like a silent server. `TcpRelay` explains the methods.
 *
 * Each method blocks until it has taken effect. Data that a client has sent before may have passed already, even
 * in the same tick, so disturb the network first, and then send.
 */
export class TcpProxy {
  private closing: Promise<unknown> | undefined;

  static async open(target: Target): Promise<TcpProxy> {
    const data: ThreadData = { target: addressOf(target), done: sharedNumber(), opened: sharedNumber() };
    const file = compiledWorker(join(__dirname, 'tcp-proxy.worker.ts'));
    const thread = new Worker(file, { workerData: data, execArgv: [] });
    const [port] = (await once(thread, 'message')) as [number];
    return new TcpProxy(port, thread, data);
  }

  private constructor(
    readonly port: number,
    private readonly thread: Worker,
    private readonly data: ThreadData,
  ) {}

  /** The number of connections that clients have opened. */
  get opened(): number {
    return Atomics.load(this.data.opened, 0);
  }

  leadTo(target: Target): void {
    this.run('leadTo', addressOf(target));
  }

  slowDown(delay: Delay | undefined): void {
    this.run('slowDown', delay);
  }

  fallSilent(): void {
    this.run('fallSilent');
  }

  silenceNewest(): void {
    this.run('silenceNewest');
  }

  speakAgain(): void {
    this.run('speakAgain');
  }

  cut(): void {
    this.run('cut');
  }

  makeStale(way: StaleWay): void {
    this.run('makeStale', way);
  }

  async close(): Promise<void> {
    try {
      this.run('close');
    } finally {
      await (this.closing ??= this.thread.terminate());
    }
  }

  private run(...command: Command): void {
    if (this.closing !== undefined) return;
    const { done } = this.data;
    const before = Atomics.load(done, 0);
    this.thread.postMessage(command);
    // The notification of the previous command can still be on its way, and wake this thread early.
    while (Atomics.load(done, 0) === before)
      if (Atomics.wait(done, 0, before, MAX_COMMAND_MS) === 'timed-out')
        throw new Error(`The proxy's thread did not respond to ${command[0]}().`);
  }
}

function sharedNumber(): Int32Array {
  return new Int32Array(new SharedArrayBuffer(Int32Array.BYTES_PER_ELEMENT));
}

/** Tests pass whole servers, whose methods can't be sent to a thread. */
function addressOf({ host, port, localAddress }: Target): Target {
  return { host, port, localAddress };
}
