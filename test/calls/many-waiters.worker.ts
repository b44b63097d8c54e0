/** Floods one key in a small heap, and prints how the calls have ended. */
import { createLocks, memoryLock } from 'nestjs-distributed-lock';

async function main() {
  const locks = await createLocks({
    strategy: memoryLock(),
    defaults: { waitTime: 600_000, whenUnavailable: 'run' },
  });
  const holder = await locks.acquire('hot');
  const ends: Record<string, number> = {};
  const count = (end: string) => void (ends[end] = (ends[end] ?? 0) + 1);
  const calls: Promise<void>[] = [];
  let [hasRefused, isHeld] = [false, true];
  for (let rest = 400_000; rest > 0 && !hasRefused; rest -= 1) {
    const call = locks.run('hot', (lease) => (lease.keys.length > 0 && isHeld ? 'beside' : 'served'));
    calls.push(
      call.then(count, (error: Error) => ((hasRefused = true), count(error.message.replace(/\d+/, 'N')))),
    );
    if (rest % 1_000 === 0) await new Promise(setImmediate);
  }
  const cold = await locks.run('cold', () => 'served').catch(String);
  const nested = await holder.run(() => locks.run('hot', () => 'served')).catch(String);
  isHeld = false;
  await holder.release();
  await Promise.all(calls);
  console.log(JSON.stringify({ ends, cold, nested, later: await locks.run('hot', () => 'served') }));
  await locks.close();
}

void main();
