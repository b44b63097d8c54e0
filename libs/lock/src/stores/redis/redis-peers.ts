/** Lets the processes that share a Redis query each other over pub/sub: for their locks, or to release one. */
import { LockUnavailableError } from '../../contracts/lock-error.js';
import type { LockPeers } from '../../contracts/lock-strategy.js';
import { Logger } from '../../utils/logger.js';
import type { Connection } from './connection/connection.js';
import type { Router } from './connection/router.js';
import { describeInstance } from './strategy-instance-id.js';
import type { LocalClock } from './local-clock.js';
import { isRedirection, unreachable } from './lock-route.js';
import type { Alarm } from './lock-route.types.js';

/** How many milliseconds the other processes have to answer a question over Pub/Sub, such as which locks they hold. */
const ANSWER_TIMEOUT = 500;

/** How many milliseconds another process has to answer the request to release the lock of one of its calls by force. */
export const RELEASE_TIMEOUT = 2_000;

const RELEASE_QUESTION = /^release (\d+) (.*)$/s;

interface Inquiry {
  readonly answers: Map<string, string>;
  /**
   * How many processes have received the Pub/Sub query, and so how many answers to wait for. Infinity until Redis has reported that number.
   */
  expected: number;
  readonly isComplete: () => boolean;
  readonly end: (failure?: Error) => void;
}

/**
 * Lets the processes that share a Redis query each other over Pub/Sub, for example about the locks that they hold.
 *
 * All processes with the same database and prefix subscribe to one channel for questions. Its name includes the database, because Redis
 * shares channels across databases. Each process gets the answers to its own questions on a second channel. On a Cluster, both channels are
 * in one slot. The messages are:
 * - a question: `<asking process> <question number> <text>`
 * - an answer: `<answering process> <question number> <text>`
 *
 * The question `release <token> <key>` takes a lock from the call with that fencing token. That call's process answers `true`, and the
 * others `false`.
 */
export class RedisPeers implements LockPeers {
  readonly name: string;
  private readonly questions: string;
  private readonly answers: string;
  private answer: ((question: string) => string) | undefined;
  private hasAsked = false;
  private readonly inquiries = new Map<string, Inquiry>();
  private readonly logger = new Logger('RedisLock');
  private lastNumber = 0;
  /** The connection on which this process listens. Undefined if it has to subscribe again. */
  private connection: Connection | undefined;

  constructor(
    prefix: string,
    private readonly process: string,
    private readonly router: Router,
    private readonly clock: LocalClock,
    /** Releases a lock by force if its holder in this process has this fencing token. Returns whether that was so. */
    private readonly releaseOwn: (key: string, token: number) => boolean,
    readonly keepsClosed: (key: string) => boolean,
  ) {
    this.name = describeInstance(process);
    this.questions = `${prefix}{processes}:questions:`;
    this.answers = `${prefix}{processes}:answers:`;
  }

  join(answer: (question: string) => string): void {
    this.answer = answer;
    this.listenAgain();
  }

  /**
   * Asks a process to take a lock away from its call with this fencing token. Resolves to whether that call held the lock, or to undefined
   * if the process doesn't answer.
   */
  async askToRelease(process: string, key: string, token: number): Promise<boolean | undefined> {
    if (process === this.process) return this.releaseOwn(key, token);
    const name = describeInstance(process);
    const answer = (await this.ask(`release ${token} ${key}`, [name], RELEASE_TIMEOUT)).get(name);
    return answer === 'true' || answer === 'false' ? answer === 'true' : undefined;
  }

  /** Tells the holder with this token that it has lost its lock. It waits for no answer, and never rejects. */
  async tellOfRelease(key: string, token: number): Promise<void> {
    const connection = this.current;
    if (this.releaseOwn(key, token) || connection === undefined) return;
    const question = `${this.process} 0 release ${token} ${key}`;
    await new Promise((resolve) =>
      connection.publish(this.questions + connection.database, question, resolve),
    );
  }

  async ask(
    question: string,
    names?: readonly string[],
    timeoutMs = ANSWER_TIMEOUT,
  ): Promise<ReadonlyMap<string, string>> {
    await this.router.start();
    const connection = this.current;
    if (connection === undefined) throw this.unavailable(this.router.lastError);
    if (!this.hasAsked) {
      this.hasAsked = true;
      await new Promise<void>((resolve) => this.subscribe(connection, this.answers + this.process, resolve));
    }
    const number = String((this.lastNumber += 1));
    const answers = new Map<string, string>();
    await new Promise<void>((resolve, reject) => {
      let timeout: Alarm | undefined;
      const end = (failure?: Error): void => {
        timeout?.stop();
        this.inquiries.delete(number);
        if (failure === undefined) resolve();
        else reject(this.unavailable(failure));
      };
      const inquiry: Inquiry = {
        answers,
        expected: Infinity,
        isComplete: () => names?.every((name) => answers.has(name)) ?? answers.size >= inquiry.expected,
        end,
      };
      this.inquiries.set(number, inquiry);
      connection.publish(
        this.questions + connection.database,
        `${this.process} ${number} ${question}`,
        (listeners) => {
          if (listeners instanceof Error) return end(listeners);
          inquiry.expected = listeners - (this.answer === undefined ? 0 : 1);
          if (inquiry.isComplete()) return end();
          if (!this.inquiries.has(number)) return;
          // `setImmediate` lets Node read answers that have already arrived before the wait ends. After this process was paused, timers run
          // before sockets are read.
          timeout = this.clock.at(this.clock.now() + timeoutMs, () => setImmediate(end));
        },
      );
    });
    return answers;
  }

  /**
   * Subscribes to the channels for questions and answers, on the Redis server that serves them now. Called when a connection opens, and
   * when Cluster slots may have moved.
   */
  listen(): void {
    const connection = this.current;
    if (connection === this.connection) return;
    this.connection = connection;
    if (connection === undefined) return;
    if (this.answer !== undefined) this.subscribe(connection, this.questions + connection.database);
    if (this.hasAsked) this.subscribe(connection, this.answers + this.process);
  }

  /**
   * Subscribes again to the Pub/Sub channels on which processes query each other. Unlike `listen()`, it does so even on the same
   * connection, because Redis may have ended the subscriptions.
   */
  listenAgain(): void {
    this.connection = undefined;
    this.listen();
  }

  /** Handles a Pub/Sub message if it is a question or an answer from another process. Returns false for a message of any other channel. */
  received(channel: string, message: string): boolean {
    const isQuestion = channel.startsWith(this.questions);
    if (!isQuestion && !channel.startsWith(this.answers)) return false;
    const [, sender = '', number = '', text = ''] = /^(\S+) (\d+) (.*)$/s.exec(message) ?? [];
    if (isQuestion) this.reply(sender, number, text);
    else this.answered(sender, number, text);
    return true;
  }

  close(): void {
    for (const { end } of this.inquiries.values()) end(new Error('the lock was closed'));
  }

  private get current(): Connection | undefined {
    return this.router.serverOf(this.questions)?.connection;
  }

  private reply(asker: string, number: string, question: string): void {
    if (asker === this.process || this.answer === undefined) return;
    const [, token, key = ''] = RELEASE_QUESTION.exec(question) ?? [];
    try {
      const answer = token === undefined ? this.answer(question) : this.releaseOwn(key, Number(token));
      const message = `${this.process} ${number} ${answer}`;
      this.current?.publish(this.answers + asker, message, () => undefined);
    } catch (error) {
      // A process with another version of the library may ask a question that this version can't answer. The error is only logged, so that
      // it doesn't crash this process.
      this.logger.debug(`A question of ${describeInstance(asker)} can't be answered: ${String(error)}`);
    }
  }

  private answered(process: string, number: string, answer: string): void {
    const inquiry = this.inquiries.get(number);
    if (inquiry === undefined) return;
    inquiry.answers.set(describeInstance(process), answer);
    if (inquiry.isComplete()) inquiry.end();
  }

  private subscribe(connection: Connection, channel: string, done?: () => void): void {
    connection.subscribe(channel, false, (reply) => {
      // Only a Cluster redirection is handled. Other errors are ignored, such as an ACL that forbids the channel, because locks work
      // without these channels.
      if (reply instanceof Error && isRedirection(reply)) {
        // Reads the Cluster's slots again. That ends in a call of `listen()`, which subscribes on the channel's new node.
        if (connection === this.connection) this.connection = undefined;
        this.router.refresh();
      }
      done?.();
    });
  }

  private unavailable(cause: Error | undefined): LockUnavailableError {
    const { message } = unreachable(cause);
    return new LockUnavailableError(
      `The other processes can't be asked, because ${message}. Check that it runs.`,
      { cause },
    );
  }
}
