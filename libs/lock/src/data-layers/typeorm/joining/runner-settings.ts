/**
 * A runner with its own `data` looks like a new connection to subscribers. So they set its tenant at the start, and reset it at the end,
 * but the connection is the call's. This file keeps those changes to the runner:
 *
 * - Before a start hook changes a setting, the call's value is read.
 * - The end of the runner's savepoint puts the call's values back.
 * - The runner gets its own values again for each later query, such as that of a rollback hook, and for its next transaction.
 *
 * Each step runs while the runner has the connection, so that no other query comes between.
 */
import { isDeepStrictEqual } from 'node:util';
import { SETTINGS, type Setting, type SettingsDialect } from '../../../sql/connection-settings.js';
import { tableWrittenBy, type SqlFamily } from '../../../sql/statements.js';
import type { Savepoint } from '../../../transactions/savepoint.js';

/** Where a runner is in its outermost transaction. */
export type Phase = 'beginning' | 'open' | 'committing' | 'outside';

export class RunnerSettings {
  private readonly dialect: SettingsDialect;
  /** The values that the connection doesn't have now: the call's while {@link isShown}, and else the runner's. */
  private aside: readonly Setting[] = [];
  private isShown = false;
  /** Set during the statements of this class, because a `beforeQuery` hook may answer those with queries. */
  private isBusy = false;

  /**
   * @param restoresAtCommit - false for hooks that keep no state. Such hooks run for every nested transaction, and their tenant stays
   *   after it, as in TypeORM. A hook that cleans up before the commit makes this true.
   */
  constructor(
    family: SqlFamily,
    private readonly sendNow: (sql: string, parameters?: readonly unknown[]) => Promise<unknown>,
    private restoresAtCommit: boolean,
  ) {
    this.dialect = SETTINGS[family];
  }

  /** Sends a query of the runner. */
  async send<T>(sql: string, parameters: unknown, phase: Phase, send: () => Promise<T>): Promise<T> {
    if (this.isBusy) return send();
    const isAlone = phase === 'outside' && !this.isShown;
    await this.show(true);
    if (phase === 'beginning') await this.note(sql, Array.isArray(parameters) ? parameters : []);
    this.restoresAtCommit ||= phase === 'committing' && tableWrittenBy(sql) === undefined;
    if (!isAlone) return send();
    const result = await send().catch(async (error: unknown) => {
      // On PostgreSQL this fails too, and the rollback that must follow sets the values.
      await this.show(false).catch(() => undefined);
      throw error;
    });
    await this.show(false);
    return result;
  }

  /** Makes the runner's outermost savepoint put the call's values back. */
  confine(savepoint: Savepoint): Savepoint {
    return {
      ...savepoint,
      release: async (result) => {
        if (!this.restoresAtCommit) this.aside = [];
        await this.show(false);
        return savepoint.release(result);
      },
      rollBack: async (error) => {
        await savepoint.rollBack(error);
        await this.show(false);
      },
    };
  }

  private async note(sql: string, parameters: readonly unknown[]): Promise<void> {
    const names = new Set(this.dialect.namesIn(sql, parameters));
    for (const [name] of this.aside) names.delete(name);
    this.aside = [...this.aside, ...(await this.read([...names]))];
  }

  /** Exchanges the connection's values with those aside. */
  private async show(isShown: boolean): Promise<void> {
    if (this.isShown === isShown) return;
    const current = await this.read(this.aside.map(([name]) => name));
    const changed = this.aside.filter((setting, index) => !isDeepStrictEqual(setting, current[index]));
    // The newest is taken back first, because a role may lack the right to change an earlier setting.
    if (changed.length > 0) await this.query(...this.dialect.write(isShown ? changed : changed.reverse()));
    [this.aside, this.isShown] = [current, isShown];
  }

  private async read(names: readonly string[]): Promise<readonly Setting[]> {
    if (names.length === 0) return [];
    const [row] = (await this.query(this.dialect.read(names))) as readonly Record<string, unknown>[];
    return names.map((name, index) => [name, row[`v${index}`]]);
  }

  private query(sql: string, parameters?: readonly unknown[]): Promise<unknown> {
    this.isBusy = true;
    return this.sendNow(sql, parameters).finally(() => (this.isBusy = false));
  }
}
