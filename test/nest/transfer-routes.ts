/** A transfer (debit, pause, credit) behind a locked route, for each shape of handler and each way to end. */
import { AsyncResource } from 'node:async_hooks';
import { Readable } from 'node:stream';
import {
  Controller,
  Get,
  RequestTimeoutException,
  Res,
  Sse,
  StreamableFile,
  UseInterceptors,
  type NestInterceptor,
  type Type,
} from '@nestjs/common';
import {
  afterCommit,
  currentLease,
  DistributedLockInterceptor,
  type Lease,
  type LockService,
} from 'nestjs-distributed-lock';
import {
  catchError,
  concat,
  defer,
  of,
  take,
  throwError,
  timeout,
  VirtualTimeScheduler,
  type Observable,
  type OperatorFunction,
} from 'rxjs';
import type { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';

/** Two rows with the same `once` make the COMMIT fail. */
export const ENTRY_TABLE =
  'CREATE TABLE entry (id text, step text, once text UNIQUE DEFERRABLE INITIALLY DEFERRED)';

export type Ending =
  | 'success'
  | 'an early error'
  | 'a late error'
  | 'a failed commit'
  | 'a lost lock'
  | 'a hang-up'
  | 'a timeout'
  | 'a timeout and an error'
  | 'a timeout and a stall'
  | 'catchError before of()'
  | 'timeout() inside of()'
  | 'take(1) and a stall';

const HANDLERS = {
  'a promise': (transfer) => () => transfer.whole(),
  '@Res()': (transfer) => async (reply: { send(body: string): void }) =>
    void reply.send(await transfer.whole()),
  'one value': (transfer) => () => defer(() => transfer.whole()),
  'several values': (transfer) => () => transfer.steps(),
  events: (transfer) => () => transfer.steps(),
  'observe()': (transfer) => () => transfer.app.locks.observe(transfer.id, () => transfer.steps()),
  'a download': (transfer) => async () => new StreamableFile(Buffer.from(await transfer.whole())),
  'a generator': (transfer) =>
    async function* () {
      yield* await transfer.body();
    },
  'a returned generator': (transfer) => () => transfer.body(),
  'a file': (transfer) => async () => new StreamableFile(Readable.from(await transfer.body())),
  'a Node stream': (transfer) => async () => Readable.from(await transfer.body()),
  'a web stream': (transfer) => async () => Readable.toWeb(Readable.from(await transfer.body())),
} satisfies Record<string, (transfer: Transfer) => (...args: never[]) => unknown>;

export type Shape = keyof typeof HANDLERS;

let count = 0;

export class Transfer {
  /** Its path, its key and the name of its handler. */
  readonly id = `transfer${(count += 1)}x`;
  readonly paused = gate();
  readonly resumed = gate();
  app!: { readonly dataSource: DataSource; readonly locks: LockService };
  /** Makes its `timeout()` fire, so that no result depends on the machine's speed. */
  timeUp: (() => void) | undefined;
  lease: Lease | undefined;
  /** The process of PostgreSQL that has its transaction. */
  session = 0;
  /** How often its `afterCommit()` has run. */
  mails = 0;

  constructor(
    readonly shape: Shape,
    readonly ending: Ending,
  ) {}

  controller(transaction: boolean | undefined): Type {
    const { id, shape } = this;
    @Controller()
    class Bank {}
    const descriptor = { value: Object.defineProperty(HANDLERS[shape](this), 'name', { value: id }) };
    Object.defineProperty(Bank.prototype, id, descriptor);
    if (shape === '@Res()') Res()(Bank.prototype, id, 0);
    const others = this.others();
    const inside = this.ending.endsWith('inside of()') ? others : [];
    const lock =
      shape === 'observe()'
        ? []
        : [DistributedLockInterceptor.of(id, { transaction, waitTime: '1m', ttl: '1m', inside })];
    const all = inside.length > 0 ? [...lock, ...others] : [...others, ...lock];
    Reflect.decorate(
      [(shape === 'events' ? Sse : Get)(id), UseInterceptors(...all)],
      Bank.prototype,
      id,
      descriptor,
    );
    return Bank;
  }

  async whole(): Promise<string> {
    await this.debit();
    await this.pause();
    return this.write('credit');
  }

  steps(): Observable<string> {
    return concat(
      defer(() => this.debit()),
      defer(() => this.pause()),
      defer(() => this.write('credit')),
    );
  }

  /** Makes the debit, and leaves the rest to the body of the answer. */
  async body(): Promise<AsyncGenerator<string>> {
    return this.rest(await this.debit());
  }

  private async *rest(first: string): AsyncGenerator<string> {
    yield first;
    yield await this.pause();
    yield await this.write('credit');
  }

  private async debit(): Promise<string> {
    this.lease = currentLease();
    await this.write('debit');
    afterCommit(() => (this.mails += 1));
    if (this.ending === 'an early error') throw new Error('no such account');
    if (this.ending === 'a failed commit')
      await this.app.dataSource.query('INSERT INTO entry (once) VALUES ($1), ($1)', [this.id]);
    return 'debit';
  }

  private async pause(): Promise<string> {
    this.paused.open();
    await this.resumed.passed;
    if (/error/i.test(this.ending)) throw new Error('no such account');
    return 'pause';
  }

  private async write(step: string): Promise<string> {
    const sql = 'INSERT INTO entry VALUES ($1, $2) RETURNING pg_backend_pid() AS session';
    [{ session: this.session }] = await this.app.dataSource.query<{ session: number }[]>(sql, [
      this.id,
      step,
    ]);
    return step;
  }

  /** The application's interceptors that cause the ending. */
  private others(): readonly NestInterceptor[] {
    if (this.ending.startsWith('catchError')) return [piped(catchError(() => of('sorry')))];
    if (this.ending.startsWith('take')) return [piped(take(1))];
    if (!this.ending.includes('time')) return [];
    return [
      piped((source) => {
        const scheduler = new VirtualTimeScheduler();
        this.timeUp = AsyncResource.bind(() => scheduler.flush());
        return source.pipe(
          timeout({ each: 5_000, scheduler, with: () => throwError(() => new RequestTimeoutException()) }),
        );
      }),
    ];
  }
}

function piped(operator: OperatorFunction<unknown, unknown>): NestInterceptor {
  return { intercept: (_context, next) => next.handle().pipe(operator) };
}
