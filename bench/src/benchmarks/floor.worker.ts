import { setTimeout as sleep } from 'node:timers/promises';
import { Redis } from 'ioredis';
import { serve } from '../workers/worker';

/** The place of a process in the ring. */
export interface RingInput {
  readonly url: string;
  readonly position: number;
  readonly size: number;
}

let hops = 0;
let pass: () => void;

serve({
  /** From now on, this process passes each message to the next one. */
  async join({ url, position, size }: RingInput) {
    const [inbox, commands] = [new Redis(url), new Redis(url)];
    pass = () => {
      hops += 1;
      void commands.publish(`ring:${(position + 1) % size}`, '');
    };
    inbox.on('message', pass);
    await inbox.subscribe(`ring:${position}`);
  },
  async start(isFirst: boolean) {
    if (isFirst) pass();
  },
  /** Messages that this process passes per second. */
  async count(seconds: number): Promise<number> {
    const startedAt = performance.now();
    hops = 0;
    await sleep(seconds * 1_000);
    return (hops / (performance.now() - startedAt)) * 1_000;
  },
});
