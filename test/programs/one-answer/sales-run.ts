/** Runs a program of `sales.ts` in one application, and compares what it did with the model. */
import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable, type ModuleMetadata } from '@nestjs/common';
import { CqrsModule, EventBus } from '@nestjs/cqrs';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import {
  afterCommit,
  currentLease,
  DistributedLock,
  type LockDefaults,
  type LockOptions,
} from 'nestjs-distributed-lock';
import type { DataSource } from 'typeorm';
import { eventually } from '../../support/eventually';
import type { Servers } from '../applications';
import { openQueue, QUEUES, type JobQueue, type QueueKind } from './job-queues';
import { fitted, KEYS, type Body, type Key, type Step } from './sales';
import { CAUSES, SalesModel } from './sales-model';
import { asRequest, elsewhere, startApplication, textOf, type Application, type Setup } from './setups';

type Work = () => Promise<unknown>;

class Thrown extends Error {
  override name = 'Thrown';
}

function methodsWith(options: LockOptions) {
  @Injectable()
  class Methods {
    @DistributedLock((key: string) => key, options)
    async call(_key: string, work: Work, _handle?: unknown): Promise<unknown> {
      return await work();
    }

    @DistributedLock((key: string) => key, { ...options, noRollbackFor: [Thrown] })
    async keeping(_key: string, work: Work, _handle?: unknown): Promise<unknown> {
      return await work();
    }

    /** The listener of `Shop` calls it, to learn how it ends. */
    @OnEvent('never')
    @DistributedLock((key: string) => key, options)
    async handler(_key: string, work: Work): Promise<unknown> {
      return await work();
    }
  }
  return Methods;
}

const METHODS = {
  plain: methodsWith({ transaction: false }),
  transactional: methodsWith({ transaction: true }),
  limited: methodsWith({ limit: 3, transaction: false }),
};

/** Keeps `emitAsync()` from settling until the other listener has made its call. */
const slowerListener = ({ heard }: { readonly heard: Promise<void> }) => heard;

/** What all applications on a database share. */
export class Shop {
  readonly table: string;
  readonly queues: Readonly<Record<QueueKind, JobQueue>>;
  /** The ids of the rows that each job's worker has found. */
  readonly found = new Map<string, readonly number[]>();
  private lastId = 0;

  constructor(
    readonly source: DataSource,
    readonly servers: Servers,
    readonly isPostgres: boolean,
  ) {
    this.table = source.driver.escape('Stock');
    const open = (kind: QueueKind) =>
      openQueue(kind, servers.redis, async (id, first) => {
        this.found.set(`${kind}:${id}`, [...(await this.rowsFrom(first)).keys()]);
      });
    this.queues = Object.fromEntries(QUEUES.map((kind) => [kind, open(kind)])) as Shop['queues'];
  }

  async createTables(): Promise<void> {
    const insert = `INSERT INTO ${this.table} VALUES (i, n)`;
    const body = this.isPostgres
      ? `LANGUAGE sql AS $$ ${insert}; SELECT 1 $$`
      : `DETERMINISTIC BEGIN ${insert}; RETURN 1; END`;
    for (const sql of [
      'DROP FUNCTION IF EXISTS sell',
      `DROP TABLE IF EXISTS ${this.table}`,
      `CREATE TABLE ${this.table} (id int NOT NULL PRIMARY KEY, quantity int NOT NULL)`,
      `CREATE FUNCTION sell(i int, n int) RETURNS int ${body}`,
      ...(this.isPostgres ? ['CREATE SEQUENCE IF NOT EXISTS numbers'] : []),
    ])
      await this.source.query(sql);
  }

  async start(setup: Setup, defaults?: LockDefaults): Promise<Application> {
    const { plain, transactional, limited } = METHODS;
    const metadata: ModuleMetadata = {
      imports: [EventEmitterModule.forRoot(), CqrsModule.forRoot()],
      providers: [
        ...Object.values(this.queues).map(({ provider }) => provider),
        ...(setup.differs('has no transactional calls') ? [] : [transactional]),
        ...(setup.differs('has only transactional calls') ? [] : [plain, limited]),
      ],
    };
    const application = await startApplication(setup, this.servers, metadata, defaults);
    const listen = (event: unknown) => (event as { listen(): void }).listen();
    const emitter = application.module.get(EventEmitter2);
    emitter.on('sold', listen);
    for (const option of ['async', 'nextTick']) {
      emitter.on(option, listen, { [option]: true });
      emitter.on(option, slowerListener as (event: unknown) => void);
    }
    application.module.get(EventBus).subscribe(listen);
    return application;
  }

  /** The first of the ids of one run. Each key has a range of them. */
  nextIds(): number {
    return (this.lastId += KEYS.length * IDS_PER_KEY);
  }

  /** The number of each stored sale, by its id. */
  async rowsFrom(first: number): Promise<Map<number, number>> {
    const rows = await this.source.query<{ id: number; quantity: number }[]>(
      `SELECT id, quantity FROM ${this.table} WHERE id >= ${first} AND id < ${first + KEYS.length * IDS_PER_KEY} ORDER BY quantity`,
    );
    return new Map(rows.map(({ id, quantity }) => [id, quantity]));
  }

  async close(): Promise<void> {
    for (const each of Object.values(this.queues)) await each.close();
  }
}

const IDS_PER_KEY = 500;

/** Where a step runs. */
interface Place {
  readonly key?: Key;
  /** Of the innermost transaction that the program has begun. */
  readonly handle?: unknown;
  /** The handle that calls get as an argument. */
  readonly argument?: unknown;
  /** The keys that have a sale in the outermost one. */
  readonly sold?: Set<Key>;
}

export class SalesRun {
  private readonly program: Body;
  private readonly model: SalesModel;
  private readonly firstId: number;
  private saleCount = 0;
  /** The row of each sale or listener that has come to its write. */
  private readonly ids = new Map<Step, number>();
  private readonly acknowledged: Step[] = [];
  private readonly hooks = new Map<Step, number>();
  private readonly jobs: { step: Step; id: string; after: readonly Step[] }[] = [];
  private readonly unawaited: Promise<unknown>[] = [];
  private readonly faults = new Set<string>();

  constructor(
    private readonly shop: Shop,
    private readonly application: Application,
    program: Step,
  ) {
    this.program = fitted(program, application.setup);
    this.model = new SalesModel(this.program, application.setup, shop.isPostgres);
    this.firstId = shop.nextIds();
  }

  /** Resolves to the broken promises. */
  async run(): Promise<readonly string[]> {
    const { model, shop, faults } = this;
    const succeeds = await asRequest(this.application, () => this.attempt(this.body(this.program, {})));
    if (succeeds !== model.succeeds) faults.add(`the request ${succeeds ? 'succeeds' : 'fails'}`);
    await Promise.all(this.unawaited);
    const isDue = ([step, runs]: [Step, number]) => runs === 0 && model.isAnnounced(step) === true;
    const hasEnded = () => this.jobs.every(({ id }) => shop.found.has(id)) && ![...this.hooks].some(isDue);
    // A held job that nothing starts comes after a minute.
    if (faults.size === 0)
      await eventually('', hasEnded, 30_000).catch(() => faults.add('a job or afterCommit() never runs'));
    this.check(await shop.rowsFrom(this.firstId));
    return [...faults];
  }

  private check(rows: Map<number, number>): void {
    const { model, faults } = this;
    for (const key of KEYS) {
      const isOfKey = (id: number) => id >= this.firstIdOf(key) && id < this.firstIdOf(key) + IDS_PER_KEY;
      const numbers = [...rows].flatMap(([id, number]) => (isOfKey(id) ? [number] : []));
      if (numbers.some((number, index) => number !== index))
        faults.add(`an update is lost: ${key} counted ${numbers.join()}`);
    }
    const isStored = (step: Step) => rows.has(this.ids.get(step) ?? 0);
    for (const step of stepsOf(this.program))
      if (model.isStored(step) === !isStored(step))
        faults.add(
          `${step.do === 'emit' ? "a listener's sale" : 'a sale'} is ${isStored(step) ? 'stored' : 'missing'}`,
        );
    for (const [step, runs] of this.hooks)
      if (runs > (model.isAnnounced(step) === false ? 0 : 1))
        faults.add('afterCommit() ran after a rollback, or twice');
    for (const { step, id, after } of this.jobs) {
      const found = this.shop.found.get(id);
      const isMissed = (sale: Step) => isStored(sale) && found?.includes(this.ids.get(sale) ?? 0) === false;
      if (after.some((sale) => isMissed(sale) && !model.mayMiss(step, sale)))
        faults.add('a worker misses a row of its call');
      this.shop.found.delete(id);
    }
  }

  /** Resolves to whether the work succeeds. */
  private async attempt(work: Promise<unknown>): Promise<boolean> {
    try {
      await work;
      return true;
    } catch (error) {
      const text = textOf(error);
      if (![...this.model.causes].some((cause) => CAUSES[cause].test(text)))
        this.faults.add(`an error without a cause: ${text}`);
      return false;
    }
  }

  private async body(body: Body, place: Place): Promise<void> {
    for (const step of body) if (this.model.steps.has(step)) await this.step(step, place);
  }

  private async step(step: Step, place: Place): Promise<unknown> {
    const { client } = this.application;
    const { isPostgres, table } = this.shop;
    switch (step.do) {
      case 'call': {
        const work = () => this.body(step.body, { ...place, key: step.key });
        const method = step.keeps === true ? 'keeping' : 'call';
        return this.methodsFor(step)[method](this.nameOf(step.key), work, place.argument);
      }
      case 'sell':
        await this.sell(place, step, () => this.body(step.body, place));
        place.sold?.add(place.key as Key);
        return this.acknowledged.push(step);
      case 'transaction': {
        const ending = this.transaction(step, place);
        return this.model.aborted.has(step) ? this.attempt(ending) : ending;
      }
      case 'catch':
        return this.attempt(this.body(step.body, place));
      case 'abandon': {
        // Without this handler, the rejection would end the process.
        const note = (error: unknown) => this.faults.add(`an un-awaited sale fails: ${textOf(error)}`);
        this.unawaited.push(this.sell(place, step).catch(note));
        throw new Thrown();
      }
      case 'throw':
        throw new Thrown();
      case 'look':
        return client.query(LOOKS[step.at][isPostgres ? 0 : 1], place.handle).catch((error: unknown) => {
          if (this.model.harmless.has(step)) this.faults.add(`a harmless statement fails: ${textOf(error)}`);
          throw error;
        });
      case 'fail': {
        const read = isPostgres ? 'SELECT 1 / 0' : 'SELECT missing';
        const sql = this.model.failedWrites.has(step) ? `INSERT INTO ${table} VALUES (0, NULL)` : read;
        return client.query(sql, place.handle).catch(() => undefined);
      }
      case 'lose':
        return this.lose(place.key as Key);
      case 'emit':
        await this.emit(step);
        // A listener that starts at once has read by then.
        return elsewhere(() => this.shop.source.query('SELECT 1'));
      case 'afterCommit':
        this.hooks.set(step, 0);
        return afterCommit(() => void this.hooks.set(step, (this.hooks.get(step) ?? 0) + 1));
      case 'job':
        return this.addJob(step);
    }
  }

  private async sell({ key = 'a', handle }: Place, step?: Step, between?: Work): Promise<void> {
    const { client } = this.application;
    const [first, { table }] = [this.firstIdOf(key), this.shop];
    const range = `id >= ${first} AND id < ${first + IDS_PER_KEY}`;
    const { length } = await client.query(`SELECT id FROM ${table} WHERE ${range}`, handle);
    await between?.();
    const id = first + (this.saleCount += 1);
    if (step !== undefined) this.ids.set(step, id);
    const by = step?.do === 'sell' ? step.by : step?.do === 'abandon' ? 'builder' : 'sql';
    if (by === 'builder') await client.insert({ id, quantity: length }, handle);
    else if (by === 'function') await client.query(`SELECT sell(${id}, ${length}) AS sold`, handle);
    else await client.query(`INSERT INTO ${table} VALUES (${id}, ${length})`, handle);
  }

  private async transaction(step: Extract<Step, { do: 'transaction' }>, place: Place): Promise<unknown> {
    const { client } = this.application;
    const work = async (handle: unknown) => {
      const sold = place.sold ?? new Set();
      const argument = step.form === 'argument' || place.argument !== undefined ? handle : undefined;
      await this.body(step.body, { ...place, handle, argument, sold });
      // If a lock has ended before the commit, this sale gets a number twice.
      if (place.sold === undefined)
        for (const key of sold) if (key !== 'many') await this.sellElsewhere(key, 0).catch(ignoreBusy);
    };
    if (step.form === 'callback' || client.begin === undefined) return client.transaction(work, place.handle);
    // As in a guard or an interceptor, the async context doesn't tell of it.
    const manual = await asRequest(this.application, client.begin);
    try {
      await work(manual.handle);
    } catch (error) {
      await manual.end('rollback');
      throw error;
    }
    try {
      return await manual.end('commit');
    } catch (error) {
      await Promise.resolve()
        .then(() => manual.end('rollback'))
        .catch(() => undefined);
      throw error;
    }
  }

  private async emit(step: Extract<Step, { do: 'emit' }>): Promise<void> {
    const { module } = this.application;
    const heard = Promise.withResolvers<void>();
    const listen = () => {
      const method = step.by === 'handler' ? 'handler' : 'call';
      const call = this.methodsFor(step)[method](this.nameOf(step.key), async () => {
        if (step.pause !== undefined) await sleep(step.pause);
        await this.sell({ key: step.key }, step);
      });
      const mustSucceed = this.model.isStored(step) === true;
      const note = (error: unknown) => mustSucceed && this.faults.add(`a listener fails: ${textOf(error)}`);
      this.unawaited.push(call.catch(note));
      heard.resolve();
    };
    if (step.by === 'publish') module.get(EventBus).publish({ listen });
    else if (step.by === 'emit' || step.by === 'handler') module.get(EventEmitter2).emit('sold', { listen });
    else await module.get(EventEmitter2).emitAsync(step.by, { listen, heard: heard.promise });
  }

  private async lose(key: Key): Promise<void> {
    const { signal } = currentLease() ?? {};
    await elsewhere(() => this.application.locks.forceRelease(this.nameOf(key)));
    await eventually('the holder knows of its loss', () => signal?.aborted !== false);
    await this.sellElsewhere(key, 20_000);
  }

  private sellElsewhere(key: Key, waitTime: number): Promise<unknown> {
    const { locks, setup } = this.application;
    const transaction = setup.differs('has only transactional calls');
    return asRequest(this.application, () =>
      locks.run(this.nameOf(key), () => this.sell({ key }), { waitTime, transaction }),
    );
  }

  private async addJob(step: Extract<Step, { do: 'job' }>): Promise<void> {
    const queue = this.shop.queues[step.queue];
    const added = await queue.add(this.firstId);
    const id = `${step.queue}:${added}`;
    this.jobs.push({ step, id, after: [...this.acknowledged] });
    // The worker is faster than the rest of the request, unless its job is held.
    if (!(await queue.isDelayed(added)))
      await eventually('the worker has read', () => this.shop.found.has(id));
  }

  private methodsFor({ key, transaction }: { key: Key; transaction: boolean }) {
    return this.application.module.get(
      METHODS[key === 'many' ? 'limited' : transaction ? 'transactional' : 'plain'],
    );
  }

  private nameOf(key: Key): string {
    return `${key}:${this.firstId}`;
  }

  private firstIdOf(key: Key): number {
    return this.firstId + KEYS.indexOf(key) * IDS_PER_KEY;
  }
}

/** On PostgreSQL, and on its twins. */
const LOOKS = {
  date: ["SELECT date_trunc('day', now()) AS day", "SELECT date_format(now(), '%Y') AS year"],
  sequence: ["SELECT nextval('numbers') AS number", 'SELECT uuid() AS id'],
  setting: ['SET LOCAL statement_timeout = 60000', 'SET @step = NULL'],
};

function stepsOf(body: Body): Body {
  return body.flatMap((step) => [step, ...('body' in step ? stepsOf(step.body) : [])]);
}

function ignoreBusy(error: unknown): void {
  if ((error as { code?: string }).code !== 'LOCK_BUSY') throw error;
}
