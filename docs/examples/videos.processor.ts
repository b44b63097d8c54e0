import { BullModule, Processor, WorkerHost } from '@nestjs/bullmq';
import { Module } from '@nestjs/common';
import { DelayedError, type Job } from 'bullmq';
import { DistributedLock, type LockBusyError } from 'nestjs-distributed-lock';

@Processor('videos', { concurrency: 10 })
export class VideosProcessor extends WorkerHost {
  @DistributedLock('video:<job.data.tenant>', { limit: 2, waitTime: 0, whenBusy: tryLater })
  override async process(job: Job<{ readonly tenant: string }>, _token?: string): Promise<void> {
    await job.updateProgress(100); // render the video
  }
}

async function tryLater(_error: LockBusyError, job: Job, token?: string): Promise<never> {
  await job.moveToDelayed(Date.now() + 1_000, token);
  throw new DelayedError(); // tells BullMQ that the job was moved, and didn't fail
}

@Module({
  imports: [
    BullModule.registerQueue({
      name: 'videos',
      defaultJobOptions: { attempts: 10, backoff: { type: 'exponential', delay: 1_000 } },
    }),
  ],
  providers: [VideosProcessor],
})
export class VideosModule {}
