import { Redis } from 'ioredis';
import { eventually } from '../eventually';
import type { RedisServer } from './redis-server';

/** Restarts a Redis with its data, and keeps it loading until the work has ended. */
export async function whileLoading<T>(server: RedisServer, work: () => Promise<T>): Promise<T> {
  const admin = new Redis(server.url, { enableReadyCheck: false, maxRetriesPerRequest: null });
  admin.on('error', () => undefined);
  await admin.config('SET', 'rdbcompression', 'no');
  await admin.eval("for i = 1, 10000 do redis.call('SET', i, string.rep('x', 1100)) end", 0);
  // It pauses after each key, and then answers its clients.
  const args = ['--key-load-delay', '10000', '--loading-process-events-interval-bytes', '1024'];
  const restarted = server.restart({ keepData: true, args });
  try {
    await eventually('Redis loads', async () => (await admin.info()).includes('\nloading:1'));
    return await work();
  } finally {
    await admin.config('SET', 'key-load-delay', 0);
    await restarted;
    admin.disconnect();
  }
}
