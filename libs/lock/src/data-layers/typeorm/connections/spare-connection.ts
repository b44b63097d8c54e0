import type { EventEmitter } from 'node:events';
import type { DataSource } from 'typeorm';
import { missingMembers, warnOfMissingMembers } from '../../../contracts/private-members.js';
import { play, type StatementResult, type Statements } from '../../../sql/script.js';
import type { Driver, DriverConnection } from '../drivers/driver.js';
import { within } from './wait-limit.js';

/** One connection beside the pool, for the lock's questions while long queries fill that. It is open only while it is used. */
export class SpareConnection {
  private opened: { readonly client: Client; readonly ready: Promise<DriverConnection> } | undefined;
  private last: Promise<unknown> = Promise.resolve();
  private users = 0;

  constructor(
    private readonly dataSource: DataSource,
    private readonly driver: Driver,
  ) {}

  /** @param limit - milliseconds for the connection and the answer */
  async run(statements: Statements, limit: number): Promise<readonly StatementResult[]> {
    const opened = (this.opened ??= this.open());
    const run = async (text: string): Promise<readonly StatementResult[]> => (await opened.ready).run(text);
    const answer = this.last.then(() => play(statements, { run, runAside: run }));
    this.last = answer.catch(() => undefined);
    this.users += 1;
    try {
      return await within(answer, limit);
    } catch (error) {
      void this.driver.wrap(opened.client).destroy();
      if (this.opened === opened) [this.opened, this.last] = [undefined, Promise.resolve()];
      throw error;
    } finally {
      this.users -= 1;
      if (this.users === 0) {
        this.opened?.client.end(() => undefined);
        this.opened = undefined;
      }
    }
  }

  private open(): NonNullable<typeof this.opened> {
    const client = clientOf(this.dataSource).on('error', () => undefined);
    const ready = new Promise<DriverConnection>((resolve, reject) =>
      client.connect((error) => (error ? reject(error) : resolve(this.driver.wrap(client)))),
    );
    return { client, ready };
  }
}

/** A connection of `pg` or `mysql2`. */
interface Client extends EventEmitter {
  connect(callback: (error?: Error | null) => void): void;
  end(callback: () => void): void;
}

/** What TypeORM's drivers have, and don't declare. */
interface DriverInternals {
  readonly master?: { readonly Client: new (options: object) => Client; readonly options: object };
  readonly mysql: { createConnection(options: object): Client };
  readonly options: { readonly replication?: { readonly master: object } };
  createConnectionOptions(options: object, credentials: object): object;
}

/** Warns if TypeORM's driver doesn't show how to open a connection. Call it when the data source is initialised. */
export function checkDriverInternals(dataSource: DataSource): void {
  const members =
    dataSource.options.type === 'postgres'
      ? ['master.Client', 'master.options']
      : ['mysql.createConnection', 'createConnectionOptions'];
  const loss = 'While the pool is used up, a holder with a long query can lose its lock.';
  warnOfMissingMembers(dataSource, 'TypeORM', missingMembers(dataSource.driver, members), loss);
}

/** A connection with the settings of the pool. */
function clientOf(dataSource: DataSource): Client {
  const driver = dataSource.driver as unknown as DriverInternals;
  const { master, options } = driver;
  if (master !== undefined) return new master.Client(master.options);
  return driver.mysql.createConnection(
    driver.createConnectionOptions(options, options.replication?.master ?? options),
  );
}
