/** A server with the service of the guide to payments, for the guide's test and its worker. */
import 'reflect-metadata';
import * as common from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import * as library from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import * as typeorm from 'typeorm';

export const TTL_MS = 3_000;

export interface Setup {
  readonly strategy: 'typeormLock' | 'sqlLock';
  /** The options of a lock around the whole of `withdraw()`. The guide's code has no such lock. */
  readonly around?: { readonly transaction: boolean };
}

export interface Payouts {
  withdraw(account: number, request: string, cents: number): Promise<string>;
  resumePending(): Promise<void>;
}

export interface PayoutServer extends Payouts {
  readonly locks: library.LockService;
  close(): Promise<void>;
}

const PACKAGES: Readonly<Record<string, unknown>> = {
  '@nestjs/common': common,
  'nestjs-distributed-lock': library,
  typeorm,
};

/** @param code - the guide's `payouts.ts`, compiled to CommonJS */
export async function startPayouts(
  code: string,
  { strategy, around }: Setup,
  url: string,
  waitTime = 60_000,
): Promise<PayoutServer> {
  const file = {} as { Payouts: common.Type<Payouts> };
  // oxlint-disable-next-line typescript/no-implied-eval -- the code is a page of ours
  const run = new Function('require', 'exports', code) as (...scope: unknown[]) => void;
  run((name: string) => PACKAGES[name], file);
  const db = await new typeorm.DataSource({ type: 'postgres', url, synchronize: true }).initialize();
  const defaults = { waitTime, ttl: TTL_MS };
  const options: library.LockModuleOptions =
    strategy === 'typeormLock'
      ? { strategy: typeormLock(), defaults }
      : {
          strategy: sqlLock({ dataSource: 'default' }),
          transactions: typeormTransactions({ ttl: TTL_MS }),
          defaults: { ...defaults, transaction: false },
        };

  @common.Module({
    imports: [library.LockModule.forRoot(options)],
    providers: [file.Payouts, { provide: typeorm.DataSource, useValue: db }],
  })
  class Bank {}

  const app = await NestFactory.createApplicationContext(Bank, { abortOnError: false });
  const [payouts, locks] = [app.get(file.Payouts), app.get(library.LockService)];
  return {
    locks,
    withdraw(account, request, cents) {
      const withdraw = () => payouts.withdraw(account, request, cents);
      return around ? locks.run(`balance:${account}`, withdraw, around) : withdraw();
    },
    resumePending: () => payouts.resumePending(),
    close: () => app.close().then(() => db.destroy()),
  };
}
