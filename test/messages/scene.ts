/** The servers and applications of one fault, and what they have said. */
import { Logger, type LoggerService, type ModuleMetadata, type Type } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { LockModule, type LockModuleSettings, LockService } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { type MariadbServer, startMariadb } from '../support/servers/mariadb-server';
import { type PostgresServer, startPostgres } from '../support/servers/postgres-server';
import { type RedisServer, startRedis } from '../support/servers/redis-server';
import { openDataSource, prepareDatabase } from '../support/typeorm/lock-data-source';
import { type Sale, shopWith } from './shop';
import { Transcript } from './transcript';

export type Fault = (scene: Scene) => Promise<unknown>;

/** By their titles. */
export type Faults = Readonly<Record<string, Fault>>;

export interface Application {
  readonly locks: LockService;
  get<T>(token: Type<T> | string): T;
  /** Sends a request to `Shop.sell`, and records its error and its answer. */
  sell(): Promise<void>;
  /** Waits until calls are refused with such an error. Earlier calls may meet a connection that is just breaking. */
  untilRefusing(error: RegExp): Promise<void>;
  close(): Promise<void>;
}

/** The section of a recording that tells this fault. */
export async function play(title: string, fault: Fault): Promise<string> {
  const scene = new Scene();
  try {
    await fault(scene);
    return `## ${title}\n\n${String(scene.transcript)}`;
  } finally {
    await scene.close();
  }
}

export class Scene {
  readonly transcript = new Transcript();
  private readonly log: { level: string; line: unknown }[] = [];
  private readonly cleanUps: (() => Promise<unknown>)[] = [];
  private dataSource: DataSource | undefined;

  constructor() {
    // A strategy's options are read before an application exists.
    Logger.overrideLogger(this.logger);
  }

  async redis(...args: string[]): Promise<RedisServer> {
    const server = await startRedis({ args });
    this.cleanUps.push(() => server.stop());
    return server;
  }

  /** A database, whose data source the applications get. */
  async postgres({ hasTables = true } = {}): Promise<PostgresServer> {
    return this.open(await startPostgres(), hasTables);
  }

  async mariadb(): Promise<MariadbServer> {
    return this.open(await startMariadb(), true);
  }

  private async open<Server extends PostgresServer | MariadbServer>(
    server: Server,
    hasTables: boolean,
  ): Promise<Server> {
    this.cleanUps.push(() => server.stop());
    const dataSource = (this.dataSource = await openDataSource(server.url));
    this.cleanUps.push(() => dataSource.destroy());
    if (hasTables) await prepareDatabase(dataSource);
    return server;
  }

  query(sql: string): Promise<unknown> {
    return (this.dataSource as DataSource).query(sql);
  }

  /** Inserts the same row each time. */
  write(): Promise<unknown> {
    return this.query("INSERT INTO stock VALUES (42, 'tea', 1)");
  }

  /** Starts an application. Unless the fault sets other times, no lease and no wait ends on a busy machine. */
  async start(
    settings: LockModuleSettings | undefined,
    sale: Sale = {},
    more: ModuleMetadata = {},
  ): Promise<Application> {
    const defaults = { ttl: '10m', waitTime: '1m' } as const;
    let failure: unknown;
    const module = await Test.createTestingModule({
      imports: settings ? [LockModule.forRoot({ shutdownTimeout: 0, defaults, ...settings })] : more.imports,
      controllers: [shopWith(sale, (error) => (failure = error))],
      providers: [
        ...(this.dataSource ? [{ provide: DataSource, useValue: this.dataSource }] : []),
        ...(more.providers ?? []),
      ],
    })
      .setLogger(this.logger)
      .compile();
    const app = module.createNestApplication();
    let closing: Promise<void> | undefined;
    const close = () => (closing ??= app.close());
    // After a failed start, Nest's `close()` throws that error again.
    this.cleanUps.push(() => close().catch(() => undefined));
    await app.listen(0, '127.0.0.1');
    const url = await app.getUrl();
    const sell = async (): Promise<void> => {
      failure = undefined;
      const response = await fetch(`${url}/stock/42`, { headers: { connection: 'close' } });
      if (failure !== undefined) this.recordFailure(failure);
      await this.transcript.answer(response);
    };
    const locks = app.get(LockService);
    const probe = () => locks.run('probe', () => '', { waitTime: 0 }).catch(String);
    const untilRefusing = (error: RegExp) =>
      eventually(`calls get ${error}`, async () => error.test(await probe()));
    return { locks, get: (token) => app.get(token), sell, untilRefusing, close };
  }

  /** Records the error of work that must fail. */
  async refused(work: () => unknown): Promise<void> {
    try {
      await work();
    } catch (error) {
      return this.transcript.error(error);
    }
    throw new Error('The work was not refused.');
  }

  /** Waits for a log line, and records it. Lines that no fault waits for stay out, because a busy machine adds some. */
  async logged(pattern: RegExp): Promise<void> {
    const find = () => this.log.findIndex(({ line }) => pattern.test(String(line)));
    await eventually(`${pattern} is logged`, () => find() >= 0);
    const [{ level, line }] = this.log.splice(find(), 1);
    this.transcript.add(`log ${level}`, String(line));
  }

  async close(): Promise<void> {
    for (const cleanUp of this.cleanUps.reverse()) await cleanUp();
  }

  /** The exception filter logs an error before it answers, if at all. */
  private recordFailure(error: unknown): void {
    this.transcript.error(error);
    const entry = this.log.find(({ line }) => String(line) === String(error));
    if (entry !== undefined) this.transcript.add(`log ${entry.level}`, 'that error');
  }

  private get logger(): LoggerService {
    const at = (level: string) => (line: unknown) => void this.log.push({ level, line });
    return { log: () => undefined, warn: at('warn'), error: at('error') };
  }
}
