/**
 * A runner with its own `data` looks like a new connection to subscribers. So they set its tenant at the start, and reset it at the end,
 * but the connection is the call's. This file keeps those changes to the runner:
 *
 * - Before a start hook changes a setting, the call's value is read.
 * - The end of the runner's savepoint puts the call's values back.
 * - The runner gets its own values again for each later query, such as that of an end hook, and for its next transaction.
 *
 * Each step runs while the runner has the connection, so that no other query comes between.
 */
import { isDeepStrictEqual, promisify } from 'node:util';
import {
  type DriverQuery,
  SETTINGS,
  type Setting,
  type SettingsDialect,
} from '../../../sql/connection-settings.js';
import { rowsOf } from '../../../sql/rows.js';
import type { SqlFamily } from '../../../sql/statements.js';
import type { Level } from '../../../transactions/level.js';
import type { Transaction } from '../../../transactions/transaction.js';

/** Where a runner is in its outermost transaction. */
export type Phase = 'beginning' | 'open' | 'outside';

export class RunnerSettings {
  private readonly dialect: SettingsDialect;
  /** The values that the connection doesn't have now: the call's while {@link isShown}, and else the runner's. */
  private aside: readonly Setting[] = [];
  private isShown = false;
  /** Whether the runner's value of a session setting has ever differed from the call's. */
  private hasOwnSession = false;

  /** @param connect - gives the driver's connection. TypeORM would run the application's query hooks, which may set a tenant themselves. */
  constructor(
    family: SqlFamily,
    private readonly connect: () => Promise<unknown>,
  ) {
    this.dialect = SETTINGS[family];
  }

  /** Sends a query of the runner. */
  async send<T>(sql: string, parameters: unknown, phase: Phase, send: () => Promise<T>): Promise<T> {
    // A begin may still fail, or have to wait for another runner.
    const isAlone = !this.isShown && phase !== 'open';
    await this.show(true);
    if (phase === 'beginning') await this.note(sql, Array.isArray(parameters) ? parameters : []);
    if (!isAlone) return send();
    const result = await send().catch(async (error: unknown) => {
      // On PostgreSQL this fails too, and the rollback that must follow sets the values.
      await this.show(false).catch(() => undefined);
      throw error;
    });
    await this.show(false);
    return result;
  }

  /** Gives the connection the runner's values until its outermost savepoint ends. */
  async confine(transaction: Transaction, level: Level): Promise<void> {
    const { savepoint } = level;
    level.savepoint = savepoint && {
      ...savepoint,
      release: async (result) => {
        // If this fails, so does the release, with TypeORM's error.
        await this.show(false).catch(() => undefined);
        return savepoint.release(result);
      },
      rollBack: async (error) => {
        await savepoint.rollBack(error);
        await this.show(false);
      },
    };
    await transaction.enter(() => transaction.sendQueued(() => this.show(true)), false, level);
  }

  /** Tells the runner's delayed commit. The call may have given up its connection by then, or may do so meanwhile. */
  async tellCommit(tell: () => Promise<void>): Promise<void> {
    if (!this.hasOwnSession) return tell();
    await this.show(true).catch(() => undefined);
    await tell().finally(() => this.show(false).catch(() => undefined));
  }

  private async note(sql: string, parameters: readonly unknown[]): Promise<void> {
    const fresh = this.dialect
      .changedBy(sql, parameters)
      .filter(([name]) => this.aside.every(([known]) => known !== name));
    this.aside = [...this.aside, ...(await this.read(fresh))];
  }

  /** Gives the connection the runner's values, or the call's. */
  private async show(isShown: boolean): Promise<void> {
    if (this.isShown === isShown) return;
    const current = await this.read(this.aside);
    const changed = this.aside.filter((setting, index) => !isDeepStrictEqual(setting, current[index]));
    this.hasOwnSession ||= changed.some(([, , isLocal]) => !isLocal);
    // The newest is taken back first, because a role may lack the right to change an earlier setting.
    if (changed.length > 0) await this.query(this.dialect.write(isShown ? changed : changed.reverse()));
    [this.aside, this.isShown] = [current, isShown];
  }

  private async read(settings: readonly Setting[]): Promise<readonly Setting[]> {
    if (settings.length === 0) return [];
    const [row] = rowsOf(await this.query(this.dialect.read(settings.map(([name]) => name))));
    return settings.map(([name, , isLocal], index) => [name, row[`v${index}`], isLocal]);
  }

  private async query(query: DriverQuery): Promise<unknown> {
    const client = (await this.connect()) as {
      query(query: DriverQuery, done: (error: unknown, answer: unknown) => void): void;
    };
    return promisify(client.query.bind(client))(query);
  }
}
