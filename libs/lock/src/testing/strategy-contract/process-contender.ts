/** Runs a contender (a client that competes for locks) in a child process, so that tests can kill or pause a holder. */
import { type ChildProcess, fork, spawn } from 'node:child_process';
import { once } from 'node:events';
import { Contender, ContenderError, type ContenderChannel } from './contender.js';
import type { ContenderMessage, ContenderRequest } from './contender-host.js';
import { within } from './assertions.js';
import type { WorkerFile } from './strategy-under-test.js';

/**
 * How long a worker process may take to start, in milliseconds. It is long, because the worker may first have to compile TypeScript on a
 * slow machine.
 */
const START_LIMIT = 60_000;

/** A client that competes for locks from a child process, which a test can kill or pause. */
export class ProcessContender extends Contender {
  /**
   * Starts the child process, and resolves once it is ready for commands.
   *
   * @param patience - the timeout in milliseconds for each step of `close()`: for the strategy to close, and for the process to end
   */
  static async start(worker: WorkerFile, patience: number): Promise<ProcessContender> {
    const line = new ProcessLine(worker);
    await line.ready;
    return new ProcessContender(line, patience);
  }

  private constructor(
    protected override readonly line: ProcessLine,
    private readonly patience: number,
  ) {
    super(line);
  }

  get isAlive(): boolean {
    return this.line.isAlive;
  }

  /** Ends the process with SIGKILL. */
  async kill(): Promise<void> {
    this.line.child.kill('SIGKILL');
    await this.line.gone;
  }

  /**
   * Kills the process after a test, and leaves its pending commands unanswered. Rejecting them would cause unhandled rejections, because a
   * failed test no longer awaits them.
   */
  async abandon(): Promise<void> {
    this.line.forgetQuestions();
    await this.kill();
  }

  /**
   * Pauses the child process with SIGSTOP.
   *
   * @returns a function that resumes the process.
   */
  pause(): Promise<() => Promise<void>> {
    return pauseProcess(this.line.child);
  }

  /** Closes the strategy. Then the process has to end by itself, or the strategy left something open. */
  override async close(): Promise<void> {
    if (!this.isAlive) return;
    try {
      await within('the strategy closes', this.patience, super.close());
      this.line.child.disconnect();
      await within('the process ends by itself once its strategy is closed', this.patience, this.line.gone);
    } finally {
      await this.abandon();
    }
  }
}

/**
 * Pauses a process with SIGSTOP, which a helper shell sends. The shell also resumes the process if the test process dies, because a paused
 * process would never end by itself.
 *
 * @returns a function that resumes the process.
 */
export async function pauseProcess({ pid }: ChildProcess): Promise<() => Promise<void>> {
  const shell = spawn('/bin/sh', ['-c', PAUSE, 'pause', String(pid)], { stdio: ['pipe', 'pipe', 'ignore'] });
  const ended = once(shell, 'exit');
  // Waits until the shell reports that the process is paused. If the process has already ended, the shell exits instead.
  await Promise.race([once(shell.stdout, 'data'), ended]);
  return async () => {
    shell.stdin.end();
    await ended;
  };
}

const PAUSE = `trap '' INT TERM HUP; kill -STOP "$1" || exit; echo paused; read -r _; kill -CONT "$1"`;

class ProcessLine implements ContenderChannel {
  readonly child: ChildProcess;
  /** Resolves when the child process has started, and is ready to receive the test's commands. */
  readonly ready: Promise<void>;
  /** Resolves when the process has ended. */
  readonly gone: Promise<void>;
  isAlive = true;
  private readonly questions = new Map<number, Settle>();
  private lastId = 0;
  private errors = '';

  constructor({ file, execArgv = [], env }: WorkerFile) {
    this.child = fork(file, [], {
      execArgv: [...execArgv],
      env: { ...process.env, ...env?.() },
      // Messages are sent as structured clones, because JSON would lose `Infinity` and `undefined`.
      serialization: 'advanced',
      stdio: ['ignore', 'ignore', 'pipe', 'ipc'],
    });
    this.child.stderr?.on(
      'data',
      (chunk: Buffer) => (this.errors = (this.errors + chunk.toString()).slice(-4_000)),
    );
    this.gone = new Promise((resolve) => {
      this.child.once('exit', () => {
        this.isAlive = false;
        for (const { reject } of this.questions.values()) reject(this.endedError());
        this.questions.clear();
        resolve();
      });
    });
    const started = new Promise<void>((resolve, reject) => {
      this.child.on('message', (message: ContenderMessage) => this.receive(message, { resolve, reject }));
      this.child.once('error', reject);
      void this.gone.then(() => reject(this.endedError()));
    });
    this.ready = within(`${file} starts`, START_LIMIT, started).catch((error: unknown) => {
      this.child.kill('SIGKILL');
      throw error;
    });
  }

  request(command: ContenderRequest['command']): Promise<never> {
    if (!this.isAlive) return Promise.reject(this.endedError());
    this.lastId += 1;
    const id = this.lastId;
    return new Promise((resolve, reject) => {
      this.questions.set(id, { resolve: resolve as (answer: unknown) => void, reject });
      this.child.send({ id, command } satisfies ContenderRequest, (error) => {
        if (error !== null) reject(error);
      });
    });
  }

  forgetQuestions(): void {
    this.questions.clear();
  }

  private receive(
    message: ContenderMessage,
    starting: { resolve: () => void; reject: (error: Error) => void },
  ): void {
    if (message.kind === 'ready') return starting.resolve();
    if (message.kind === 'failed') return starting.reject(new ContenderError(message.failure));
    const question = this.questions.get(message.id);
    this.questions.delete(message.id);
    if (message.kind === 'answer') question?.resolve(message.answer);
    else question?.reject(new ContenderError(message.failure));
  }

  private endedError(): Error {
    const how = this.child.exitCode ?? this.child.signalCode;
    return new Error(`The worker process ended (${how}).\n${this.errors}`);
  }
}

interface Settle {
  readonly resolve: (answer: unknown) => void;
  readonly reject: (error: Error) => void;
}
