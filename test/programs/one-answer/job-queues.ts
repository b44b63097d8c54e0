/** The queues to which a program of `sales.ts` adds its jobs, one for each way in which an application has a queue. */
import { getQueueToken } from '@nestjs/bullmq';
import type { Provider } from '@nestjs/common';
import Bull from 'bull';
import { Queue, Worker } from 'bullmq';

export const QUEUES = ['injected', 'own token', 'field', 'Bull'] as const;

export type QueueKind = (typeof QUEUES)[number];

export interface JobQueue {
  readonly provider: Provider;
  /** Resolves to the id of the job. */
  add(data: number): Promise<string>;
  /** Asks a second connection to the queue, which the library leaves alone, because it is no provider. */
  isDelayed(id: string): Promise<boolean>;
  close(): Promise<unknown>;
}

/** @param work - what the queue's worker does with a job */
export function openQueue(
  kind: QueueKind,
  url: string,
  work: (id: string, data: number) => Promise<void>,
): JobQueue {
  const prefix = crypto.randomUUID();
  const defaultJobOptions = { removeOnComplete: true };
  if (kind === 'Bull') {
    const queue = new Bull<number>('sales', url, { prefix, defaultJobOptions });
    const other = new Bull<number>('sales', url, { prefix });
    void other.process(({ id, data }) => work(String(id), data));
    return {
      provider: { provide: getQueueToken(kind), useValue: queue },
      add: async (data) => String((await queue.add(data)).id),
      isDelayed: async (id) => (await (await other.getJob(id))?.isDelayed()) === true,
      close: () => Promise.all([other.close(), queue.close()]),
    };
  }
  const address = { connection: { url }, prefix };
  const [queue, other] = [new Queue('sales', { ...address, defaultJobOptions }), new Queue('sales', address)];
  const worker = new Worker<number>('sales', ({ id = '', data }) => work(id, data), address);
  return {
    provider: {
      provide: kind === 'injected' ? getQueueToken(kind) : kind,
      useValue: kind === 'field' ? { queue } : queue,
    },
    add: async (data) => (await queue.add('sold', data)).id ?? '',
    isDelayed: async (id) => (await other.getJobState(id)) === 'delayed',
    close: () => Promise.all([worker.close(), queue.close(), other.close()]),
  };
}
