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
  /** The CLI doesn't know the application's names of strategies, so every record shows `default`. */
  private readonly strategies = { names: ['default'], get: () => this.store.strategy };

  constructor(
    private readonly command: JobCommand,
    private readonly io: CommandIo,
    private readonly store: Store,
  ) {}

  /** Without a record it doesn't exit with 0, or a monitor with a wrong address or an emptied Redis would stay quiet for ever. */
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

  /** With `sqlLock()`, this needs only `SELECT` on `distributed_lock_job`, so a monitor can have a user that writes nothing. */
  private async find(): Promise<readonly JobRecord[]> {
    const { action, key, label } = this.command;
    const all = await this.ask(listJobs(this.strategies, {}));
    const labelled = all.filter((job) => (label ?? job.label) === job.label);
    const exact = labelled.filter((job) => (key ?? job.key) === job.key);
    // Each spelling has its own record, so only a look may take another one.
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
