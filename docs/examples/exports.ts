import { setTimeout as sleep } from 'node:timers/promises';
import { BullModule, InjectQueue, Processor, WorkerHost } from '@nestjs/bullmq';
import { ConflictException, Injectable, Module } from '@nestjs/common';
import type { Job, Queue } from 'bullmq';
import { LockService } from 'nestjs-distributed-lock';

@Injectable()
export class Exports {
  constructor(
    private readonly locks: LockService,
    @InjectQueue('exports') private readonly queue: Queue,
  ) {}

  async start(account: number): Promise<void> {
    const lease = await this.locks.tryAcquire(`export:${account}`, { holdAtMost: '1h' });
    if (lease === null) throw new ConflictException('An export is running.');
    lease.signal.addEventListener('abort', () => void lease.release());
    try {
      // One attempt, because a retry would run after the release.
      await this.queue.add('export', { key: lease.key, token: lease.token }, { attempts: 1 });
    } catch (error) {
      await lease.release();
      throw error;
    }
  }
}

@Processor('exports')
export class ExportsProcessor extends WorkerHost {
  constructor(private readonly locks: LockService) {
    super();
  }

  override async process({ data }: Job<{ key: string; token: number }>): Promise<void> {
    try {
      // … write the export …
    } finally {
      // Try for longer than the ttl, because the lock survives a shorter outage or restart of its store.
      for (let attempt = 1; attempt <= 15; attempt += 1) {
        if (await this.locks.forceRelease(data.key, { token: data.token }).catch(() => false)) break;
        await sleep(1_000);
      }
    }
  }
}

@Module({
  imports: [BullModule.registerQueue({ name: 'exports' })],
  providers: [Exports, ExportsProcessor],
  exports: [Exports],
})
export class ExportsModule {}
