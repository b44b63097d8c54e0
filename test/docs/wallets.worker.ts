// A server with the guide's wallets. Its test sends the compiled file, and then the users who make their first deposits.
import 'reflect-metadata';
import { runInThisContext } from 'node:vm';
import * as common from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import * as library from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import * as typeorm from 'typeorm';

export interface WalletsFile {
  readonly Wallet: common.Type<{ userId: number; cents: number }>;
  readonly Wallets: common.Type<{ deposit(userId: number, cents: number): Promise<void> }>;
}

const PACKAGES: Readonly<Record<string, unknown>> = {
  '@nestjs/common': common,
  'nestjs-distributed-lock': library,
  typeorm,
};

async function serve(type: 'postgres', url: string, code: string): Promise<void> {
  const file = {} as WalletsFile;
  const run = runInThisContext(`(require, exports) => {${code}\n}`) as (...scope: unknown[]) => void;
  run((name: string) => PACKAGES[name], file);
  const db = await new typeorm.DataSource({ type, url, entities: [file.Wallet] }).initialize();

  @common.Module({
    imports: [library.LockModule.forRoot({ strategy: typeormLock(), defaults: { waitTime: '1m' } })],
    providers: [file.Wallets, { provide: typeorm.DataSource, useValue: db }],
  })
  class Bank {}

  const wallets = (await NestFactory.createApplicationContext(Bank, { logger: false })).get(file.Wallets);
  process.on('message', (userId: number) => {
    const deposits = Array.from({ length: 10 }, () => wallets.deposit(userId, 1).then(() => 'fine', String));
    void Promise.all(deposits).then((ends) => process.send?.(ends));
  });
  process.send?.('ready');
}

process.on('disconnect', () => process.exit());
void serve(...(process.argv.slice(2) as Parameters<typeof serve>));
