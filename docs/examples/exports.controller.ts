import { setTimeout as sleep } from 'node:timers/promises';
import { Controller, Post } from '@nestjs/common';
import { currentLease, DistributedLock } from 'nestjs-distributed-lock';

@Controller('exports')
export class ExportsController {
  @Post()
  @DistributedLock('export')
  async create(): Promise<void> {
    const signal = currentLease()?.signal;
    try {
      await sleep(60_000, undefined, { signal }); // or pipeline(), or axios
    } catch (error) {
      signal?.throwIfAborted(); // throws the LockLostError if the lock is lost
      throw error;
    }
  }
}
