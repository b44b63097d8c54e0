import { play, type ScriptSession, type StatementResult, type Statements } from '../../../sql/script.js';
import type { Driver, DriverConnection } from '../drivers/driver.js';
import { within } from '../internals/wait-limit.js';
import { newClientOf, type DriverClient, type Source } from '../internals/private-members.js';

/**
 * One connection beside the pool, for the lock's questions while long queries fill that, such as to cancel a wait. It is open only while
 * it is used. After a statement without an answer, the library briefly opens another.
 */
export class SpareConnection {
  /** Why the latest attempt to open it has failed, and when, by `performance.now()`. */
  refusal: { readonly error: Error; readonly at: number } | undefined;
  private opened: { readonly client: DriverClient; readonly ready: Promise<DriverConnection> } | undefined;
  private last: Promise<unknown> = Promise.resolve();
  private users = 0;

  constructor(
    private readonly dataSource: Source,
    private readonly driver: Driver,
  ) {}

  /** @param limit - milliseconds for the connection and the answer */
  async run(statements: Statements, limit: number): Promise<readonly StatementResult[]> {
    const opened = (this.opened ??= this.open());
    const run = async (text: string): Promise<readonly StatementResult[]> => (await opened.ready).run(text);
    const session: ScriptSession = { run, runAside: (more) => play(more, session) };
    const answer = this.last.then(() => play(statements, session));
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
    const client = newClientOf(this.dataSource).on('error', () => undefined);
    const ready = new Promise<DriverConnection>((resolve, reject) =>
      client.connect((error) => {
        // An attempt that `run` has given up ends with an error, too.
        if (this.opened?.client === client)
          this.refusal = error ? { error, at: performance.now() } : undefined;
        return error ? reject(error) : resolve(this.driver.wrap(client));
      }),
    );
    return { client, ready };
  }
}
