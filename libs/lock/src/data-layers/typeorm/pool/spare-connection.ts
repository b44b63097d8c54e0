import {
  runStatements,
  type ScriptSession,
  type StatementResult,
  type Statements,
} from '../../../sql/statement-script.js';
import type { Driver, DriverConnection } from '../drivers/driver.js';
import { within } from '../internals/call-wait-limit.js';
import { newClientOf, type DriverClient, type Source } from '../internals/private-members.js';

/**
 * A database connection outside the pool, which is open only while it is in use. The library sends its own statements here when the pool is
 * full, for example to cancel a wait for a lock. If a statement gets no response, this connection is closed, and the next statement opens a
 * new one.
 */
export class SpareConnection {
  /** If the latest attempt to open the connection has failed: the error, and its time by `performance.now()`. */
  refusal: { readonly error: Error; readonly at: number } | undefined;
  private opened: { readonly client: DriverClient; readonly ready: Promise<DriverConnection> } | undefined;
  private last: Promise<unknown> = Promise.resolve();
  private users = 0;

  constructor(
    private readonly dataSource: Source,
    private readonly driver: Driver,
  ) {}

  /**
   * Runs statements on this connection, and opens the connection first if needed.
   *
   * @param limit - the timeout for the login and the response together, in milliseconds
   */
  async run(statements: Statements, limit: number): Promise<readonly StatementResult[]> {
    const opened = (this.opened ??= this.open());
    const run = async (text: string): Promise<readonly StatementResult[]> => (await opened.ready).run(text);
    const session: ScriptSession = { run, runAside: (more) => runStatements(more, session) };
    const response = this.last.then(() => runStatements(statements, session));
    this.last = response.catch(() => undefined);
    this.users += 1;
    try {
      return await within(response, limit);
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
    const client = newClientOf(this.dataSource).on('error', () => undefined);
    const ready = new Promise<DriverConnection>((resolve, reject) =>
      client.connect((error) => {
        // Records why the login has failed, unless `run` has already timed out and closed this `client`. The error would then come from
        // that closing, and not from the server.
        if (this.opened?.client === client)
          this.refusal = error ? { error, at: performance.now() } : undefined;
        return error ? reject(error) : resolve(this.driver.wrap(client));
      }),
    );
    return { client, ready };
  }
}
