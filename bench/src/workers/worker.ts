import 'reflect-metadata';
import { setTimeout as sleep } from 'node:timers/promises';
import { NestFactory } from '@nestjs/core';

/** What a worker can be asked for: everything goes through messages between processes. */
export type Operations = Readonly<Record<string, (input: never) => Promise<unknown>>>;

export interface Question {
  readonly id: number;
  readonly operation: string;
  readonly input: unknown;
}

export interface Answer {
  readonly id: number;
  readonly result?: unknown;
  readonly error?: string;
}

class WorkerModule {}

/** Answers the questions of the process that started this one, and ends with it. */
export function serve(operations: Operations): void {
  // Every contestant runs in a Nest application, because the size of a process's heap changes what its work costs.
  const started = NestFactory.createApplicationContext(WorkerModule, { logger: false, abortOnError: false });
  process.on('message', ({ id, operation, input }: Question) => {
    void started
      .then(() => answer(operations, operation, input))
      .then(
        (result) => process.send?.({ id, result } satisfies Answer),
        (error: unknown) => process.send?.({ id, error: sentence(error) } satisfies Answer),
      );
  });
  process.once('disconnect', () => process.exit(0));
}

async function answer(operations: Operations, operation: string, input: unknown): Promise<unknown> {
  const asked = operations[operation];
  if (asked === undefined) throw new Error(`no operation "${operation}"`);
  return asked(input as never);
}

/** The first line of an error: what a table has room for. */
export function sentence(error: unknown): string {
  const text = error instanceof Error ? `${error.name}: ${error.message}` : String(error);
  return text.split('\n')[0] ?? text;
}

/**
 * Processor time of this process in milliseconds, its helper threads included: what something costs without what other
 * processes of the machine take meanwhile.
 */
export function processorTime(): number {
  const { user, system } = process.cpuUsage();
  return (user + system) / 1_000;
}

/** The share of one core that this process uses in the next seconds. */
export async function shareOfCore(seconds: number): Promise<number> {
  const before = processorTime();
  const startedAt = performance.now();
  await sleep(seconds * 1_000);
  return (processorTime() - before) / (performance.now() - startedAt);
}
