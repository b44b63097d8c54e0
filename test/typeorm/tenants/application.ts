import type { Provider } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, type LockOptions, LockService, memoryLock } from 'nestjs-distributed-lock';
import { typeormLock, type TypeormLockOptions, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';

const started: TestingModule[] = [];

/** Starts an application, with `typeormLock()` if that gets options. Resolves to a function that makes a transactional call. */
export async function startCalls(
  source: DataSource,
  lock?: TypeormLockOptions,
  waitTime = 60_000,
  ...providers: Provider[]
) {
  const locks = LockModule.forRoot({
    strategy: lock === undefined ? memoryLock() : typeormLock({ connectTimeout: 30_000, ...lock }),
    transactions: typeormTransactions({ waitTime }),
  });
  const app = await Test.createTestingModule({
    imports: [locks],
    providers: [{ provide: DataSource, useValue: source }, ...providers],
  }).compile();
  started.push(await app.init());
  return <T>(key: string, work: () => Promise<T>, options?: LockOptions) =>
    app.get(LockService).run(key, work, { waitTime, transaction: true, ...options }) as Promise<T>;
}

export async function closeApplications(): Promise<void> {
  for (const app of started.splice(0)) await app.close();
}

export function times<T>(count: number, work: (index: number) => Promise<T>): Promise<T[]> {
  return Promise.all(Array.from({ length: count }, (_, index) => work(index)));
}

export function gate(): { readonly opened: Promise<void>; readonly open: () => void } {
  let open!: () => void;
  return { opened: new Promise((resolve) => (open = resolve)), open };
}
