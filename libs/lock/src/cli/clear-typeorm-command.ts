/**
 * The CLI command `clear-typeorm`. It deletes the rows that `typeormLock()` has left in the lock table, so that an application can switch
 * to another strategy.
 *
 * With `--json`, the command prints how many rows it has `found`, `deleted` and `left`. `left` has one count for each reason to keep a row:
 * - `locked`: a running call holds the row's lock.
 * - `heldAtLeast`: the lock's minimum time, the option `holdAtLeast`, is not over.
 * - `ticks`: the row records that a server has taken one run of a scheduled job.
 *
 * `cleared` is false if a key was still locked, or the user didn't confirm.
 */
import { printable } from '../contracts/keys/lock-key.js';
import { errorText } from '../sql/database-errors.js';
import { TypeormRows } from '../sql/typeorm-row-cleanup.js';
import {
  failureIn,
  type SqlConnection,
  type SqlDriver,
  type SqlResult,
} from '../stores/sql/drivers/driver.js';
import { count, duration } from '../observe/watch/model/formatting.js';
import { type ClearCommand, ExitCode } from './argument-parser.js';
import { lockTableAt, type LockTableAccess } from './lock-table-access.js';
import type { CommandIo } from './command-io.js';
import { withStoreTimeout, UnreachableError, unusableStoreError } from './store-errors.js';

/**
 * Runs the command `clear-typeorm`, which deletes the rows that `typeormLock()` has left in the lock table. `typeorm-row-cleanup.ts` says
 * why that is safe.
 *
 * @throws {UnreachableError} the database did not respond in time, or can't be used.
 * @throws {UsageError} the driver is not installed, or rejects the address.
 */
export async function clearTypeorm(command: ClearCommand, io: CommandIo): Promise<ExitCode> {
  const database = new Database(command);
  const { sql, table } = database;
  const rows = new TypeormRows(sql, table, command, (statement) => database.run(statement));
  try {
    await rows.prepare();
    const found = command.yes ? undefined : await rows.count();
    if (found && !(await isConfirmed(found, command, io))) {
      if (command.json) io.print(`${JSON.stringify({ cleared: false, found, deleted: 0 })}\n`);
      return ExitCode.NOT_RELEASED;
    }
    if (found !== 0) await rows.clear();
    return report(rows, command, io);
  } catch (error) {
    const failure = await database.explain(error);
    if (rows.deleted > 0) {
      failure.message += `\nAt least ${count(rows.deleted, 'row')} had been deleted by then. Run the command again for the rest.`;
    }
    throw failure;
  } finally {
    database.close();
  }
}

async function isConfirmed(found: number, command: ClearCommand, io: CommandIo): Promise<boolean> {
  io.say(
    `The lock table at ${command.address.hosts} has ${rowsText(found, command)}.\n` +
      'Make sure that no server uses typeormLock() for these keys any more: two strategies do not exclude each other.\n',
  );
  if (io.ask === undefined) {
    io.say('Not deleted: there is no terminal to confirm in. Use --yes to skip the question.\n');
    return false;
  }
  const isSure = await io.ask(`Delete ${count(found, 'row')}? [y/N] `);
  if (!isSure) io.say('Not deleted.\n');
  return isSure;
}

function report({ deleted, left, longestHold }: TypeormRows, command: ClearCommand, io: CommandIo): ExitCode {
  const { locked, heldAtLeast, ticks } = left;
  const found = deleted + locked + heldAtLeast + ticks;
  const cleared = locked + heldAtLeast === 0;
  const lines = [
    `Deleted ${rowsText(deleted, command)}.`,
    locked > 0 &&
      `Left ${count(locked, 'row')} with a running holder. Stop the servers that use typeormLock(), and run this again.`,
    heldAtLeast > 0 &&
      `Left ${count(heldAtLeast, 'row')} inside holdAtLeast. Run this again in ${duration(longestHold)}.`,
    ticks > 0 && `Left ${count(ticks, 'row')} with a claimed tick. Those hinder no fenced call.`,
    found === 0 &&
      `If you expected some, check ${whatToCheck(command)}--schema, and the address and name of the database (${command.address.hosts}).`,
  ].filter((line) => line !== false);
  io.print(`${command.json ? JSON.stringify({ cleared, found, deleted, left }) : lines.join('\n')}\n`);
  return cleared ? ExitCode.DONE : ExitCode.NOT_RELEASED;
}

function rowsText(rows: number, { key, resource }: ClearCommand): string {
  const text = `${count(rows, 'row')} of typeormLock()`;
  if (key !== undefined) return `${text} for the key "${printable(key)}"`;
  return resource === undefined ? text : `${text} for the resource "${printable(resource)}"`;
}

function whatToCheck({ key, resource }: ClearCommand): string {
  if (key !== undefined) return 'the key (a first segment needs --resource), ';
  return resource === undefined ? '' : '--resource, ';
}

/** The maximum number of tries for a statement that fails by a conflict with another transaction, such as a deadlock. */
const MAX_TRIES = 3;

/** One connection to the database of the lock table. */
class Database {
  readonly sql: LockTableAccess['sql'];
  readonly table: LockTableAccess['table'];
  private readonly driver: SqlDriver;
  private connection: SqlConnection | undefined;

  /**
   * Loads the database driver for the command's address. The connection is opened later, by the first statement.
   *
   * @throws {UsageError} the driver is not installed, or rejects the address.
   */
  constructor(private readonly command: ClearCommand) {
    ({
      sql: this.sql,
      table: this.table,
      driver: this.driver,
    } = lockTableAt(command.address, command.action));
  }

  async run(statement: string): Promise<SqlResult> {
    const { command, driver } = this;
    // The callback for a broken connection does nothing, because the next statement on that connection fails anyway.
    const connection = (this.connection ??= driver.open(command.timeout, () => undefined));
    await withStoreTimeout(connection.opened, command);
    for (let tries = 1; ; tries += 1) {
      try {
        return await withStoreTimeout(connection.run(statement), command);
      } catch (error) {
        if (tries === MAX_TRIES || failureIn(driver, error) !== 'conflict') throw error;
      }
    }
  }

  async explain(error: unknown): Promise<UnreachableError> {
    if (error instanceof UnreachableError) return error;
    return unusableStoreError(
      'The database',
      this.command.address.hosts,
      errorText(error),
      await this.adviceFor(error),
    );
  }

  close(): void {
    this.connection?.end();
  }

  private async adviceFor(error: unknown): Promise<string | undefined> {
    switch (failureIn(this.driver, error)) {
      case 'no table':
        return this.whereTheTableIs();
      case 'schema':
        return `The command needs the rights SELECT, UPDATE and DELETE on the lock table ${this.table.path}.`;
      case 'read-only':
        return 'Give the address of the primary.';
      default:
        return undefined;
    }
  }

  private async whereTheTableIs(): Promise<string> {
    const homes = await this.run(
      "SELECT table_schema AS home FROM information_schema.tables WHERE table_name = 'distributed_lock' ORDER BY 1 LIMIT 5",
    ).then(
      ({ rows }) => rows.map(({ home }) => `--schema ${printable(String(home))}`),
      () => [],
    );
    return homes.length === 0
      ? 'Give the database that has the lock table: that of your transactions.'
      : `A lock table is found with ${homes.join(', or ')}.`;
  }
}
