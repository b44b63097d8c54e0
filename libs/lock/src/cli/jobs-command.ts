/**
 * The CLI commands `jobs` and `forget-job`. They read the job records directly from the store, so a monitor notices a missed run even if no
 * server is up.
 */
import type { JobRecord } from '../contracts/job-record.js';
import { printable } from '../contracts/keys/lock-key.js';
import { maskSettings } from '../utils/secrets.js';
import { storedKey } from '../contracts/keys/stored-key.js';
import { forgetJob, listJobs } from '../core/features/jobs/job-records.js';
import { count } from '../observe/watch/model/formatting.js';
import { ExitCode, type JobCommand } from './argument-parser.js';
import { formatJobs } from './job-formatter.js';
import type { Store } from './store-contract.js';
import type { CommandIo } from './command-io.js';
import { formatJson } from './lock-formatter.js';
import { awaitStoreResponse, withStore } from './store-opener.js';

const WHO_HAS_RECORDS =
  'A job has a record if it has @ExclusiveJob and a schedule, runs once per tick, uses redisLock() or sqlLock(), and a server has started with it.';

/** Runs `jobs` or `forget-job`. */
export function runJobsCommand(command: JobCommand, io: CommandIo): Promise<ExitCode> {
  return withStore(command, io, (store) => {
    const jobs = new JobsCommand(command, io, store);
    return command.action === 'jobs' ? jobs.show() : jobs.forget();
  });
}

class JobsCommand {
  /**
   * Presents the CLI's one store as a set of strategies, for reading job records. The CLI doesn't know what the application calls that
   * strategy, so every record shows the name `default`.
   */
  private readonly strategies = { names: ['default'], get: () => this.store.strategy };

  constructor(
    private readonly command: JobCommand,
    private readonly io: CommandIo,
    private readonly store: Store,
  ) {}

  /**
   * Runs the command `jobs`. If no job has a record, the exit code is not 0. Otherwise a monitoring tool would never raise an alarm when it
   * has a wrong address, or when Redis was flushed.
   */
  async show(): Promise<ExitCode> {
    const { command, io } = this;
    const jobs = await this.find();
    if (command.json) io.print(formatJson(jobs));
    if (jobs.length === 0) return this.notFound();
    if (!command.json) io.print(formatJobs(jobs));
    return jobs.every(({ status }) => status === 'fine') ? ExitCode.DONE : ExitCode.JOB_IN_TROUBLE;
  }

  async forget(): Promise<ExitCode> {
    const { command, io } = this;
    const { key = '', label } = command;
    const jobs = await this.find();
    const isWanted = jobs.length > 0 && (command.yes || (await this.isConfirmed(jobs)));
    const forgotten = isWanted && (await this.ask(forgetJob(this.strategies, key, { label })));
    if (command.json) io.print(formatJson({ forgotten, jobs }));
    if (!forgotten) return jobs.length > 0 && !isWanted ? ExitCode.NOT_RELEASED : this.notFound();
    if (!command.json) io.print(`Deleted ${count(jobs.length, 'record')} of "${printable(key)}".\n`);
    return ExitCode.DONE;
  }

  /**
   * Reads the job records that match the command's key and `--label`. With `sqlLock()`, this needs only `SELECT` on the table
   * `distributed_lock_job`, so a monitoring tool can log in as a read-only user.
   */
  private async find(): Promise<readonly JobRecord[]> {
    const { action, key, label } = this.command;
    const all = await this.ask(listJobs(this.strategies, {}));
    const labelled = all.filter((job) => (label ?? job.label) === job.label);
    const exact = labelled.filter((job) => (key ?? job.key) === job.key);
    // If no key matches exactly, `jobs` also shows keys that are spelled differently, such as `Settle` for `settle`. `forget-job` never
    // does, because each spelling has its own record, and it would delete the wrong one.
    if (exact.length > 0 || key === undefined || action === 'forget-job') return exact;
    return labelled.filter((job) => storedKey(job.key).toLowerCase() === storedKey(key).toLowerCase());
  }

  private async isConfirmed(jobs: readonly JobRecord[]): Promise<boolean> {
    const { io } = this;
    io.say(formatJobs(jobs));
    if (io.ask === undefined) {
      io.say('Not deleted: there is no terminal to confirm in. Use --yes to skip the question.\n');
      return false;
    }
    const isSure = await io.ask(`Delete ${count(jobs.length, 'record')}? [y/N] `);
    if (!isSure) io.say('Not deleted.\n');
    return isSure;
  }

  private notFound(): ExitCode {
    const { key, label } = this.command;
    const names = [
      ...(key === undefined ? [] : [`the key "${printable(key)}"`]),
      ...(label === undefined ? [] : [`the method "${printable(label)}"`]),
    ];
    this.io.say(
      `No job ${names.length === 0 ? '' : `with ${names.join(' and ')} `}has a record. ${WHO_HAS_RECORDS}\n` +
        `If you expected one, check ${maskSettings(this.store.settings)}.\n`,
    );
    return ExitCode.FREE;
  }

  private ask<T>(response: Promise<T>): Promise<T> {
    return awaitStoreResponse(response, this.command, { name: this.store.name, limitation: WHO_HAS_RECORDS });
  }
}
