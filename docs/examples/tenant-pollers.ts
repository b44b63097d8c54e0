import { setTimeout as sleep } from 'node:timers/promises';
import { Injectable } from '@nestjs/common';
import { escapeSegment, LockService } from 'nestjs-distributed-lock';

@Injectable()
export class TenantPollers {
  constructor(private readonly locks: LockService) {}

  start(tenant: string, poll: () => Promise<void>): Promise<void> {
    return this.locks.lead(`poller:${escapeSegment(tenant)}`, async (signal) => {
      while (!signal.aborted) {
        await poll();
        await sleep(1_000, undefined, { signal });
      }
    });
  }
}
