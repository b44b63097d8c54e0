import { Injectable, Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { CronTime } from 'cron';
import { ExclusiveJob, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';

/**
 * A server with four daily jobs. Its arguments are the address of its store, the time of three of them, that of `settle`, and
 * by how much its clock is ahead. It tells its parent which jobs it runs, and answers its orders.
 */
const [url = '', ...times] = process.argv.slice(2);
const [nightlyAt = 0, settleAt = 0, ahead = 0] = times.map(Number);
const tell = (...report: unknown[]): boolean | undefined => process.send?.(report);

globalThis.Date = class EarlyDate extends Date {
  constructor(...time: [] | [number]) {
    super(...(time.length === 0 ? [EarlyDate.now()] : time));
  }

  static override now(): number {
    return super.now() + ahead;
  }
} as DateConstructor;

function daily(at: number): string {
  const time = new Date(at);
  return `${time.getUTCSeconds()} ${time.getUTCMinutes()} ${time.getUTCHours()} * * *`;
}

const CAUGHT_UP = { catchUp: '2h' } as const;

class BankError extends Error {
  readonly code = 'E_BANK';
}

@Injectable()
class Night {
  @Cron(daily(nightlyAt), { name: 'report', timeZone: 'UTC' })
  @ExclusiveJob('report', CAUGHT_UP)
  async report(): Promise<void> {
    tell('runs', 'report');
  }

  @Cron(daily(nightlyAt), { name: 'invoice', timeZone: 'UTC' })
  @ExclusiveJob('invoice', CAUGHT_UP)
  async invoice(): Promise<void> {
    tell('runs', 'invoice');
    throw new BankError('The card 4111 was declined.');
  }

  @Cron(daily(nightlyAt), { name: 'export', timeZone: 'UTC' })
  @ExclusiveJob('export', { ...CAUGHT_UP, ttl: 2_000 })
  async export(): Promise<void> {
    tell('runs', 'export');
    await new Promise(() => undefined);
  }

  @Cron(daily(settleAt), { timeZone: 'UTC' })
  @ExclusiveJob('settle', CAUGHT_UP)
  async settle(): Promise<void> {
    tell('runs', 'settle');
  }
}

@Module({
  imports: [
    LockModule.forRoot({
      strategy: url.startsWith('redis') ? redisLock({ url }) : sqlLock({ url, timeout: 60_000 }),
    }),
    ScheduleModule.forRoot(),
  ],
  providers: [Night],
})
class Server {}

/** Moves the three jobs to the next second but one, and returns that. Only their own process can do so in time. */
function fireSoon(registry: SchedulerRegistry): number {
  for (;;) {
    const at = Math.ceil(Date.now() / 1_000) * 1_000 + 1_000;
    for (const name of ['report', 'invoice', 'export'])
      registry.getCronJob(name).setTime(new CronTime(daily(at), 'UTC'));
    if (Date.now() < at) return at;
  }
}

async function start(): Promise<void> {
  const app = await NestFactory.createApplicationContext(Server, { logger: false });
  const orders = {
    'fire soon': async () => fireSoon(app.get(SchedulerRegistry)),
    jobs: () => app.get(LockService).jobs(),
    close: () => app.close(),
  };
  process.on(
    'message',
    (order: keyof typeof orders) => void orders[order]().then((answer) => tell(order, answer)),
  );
  tell('start');
}

process.once('message', () => void start());
process.on('disconnect', () => process.exit());
tell('loaded');
