import { Logger } from '@nestjs/common';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { describeLockStrategy } from 'nestjs-distributed-lock/testing';
import { keysOf } from './leftovers/redis-leftovers';
import { compiledWorker } from '../support/compiled-worker';
import type { RedisServer } from '../support/servers/redis-server';
import { Masters } from '../support/masters';

// Every missing node logs a warning. Another test checks it.
Logger.overrideLogger(['error']);

interface Trouble {
  /** How many masters are in trouble: the first ones. */
  readonly away: number;
  readonly begin: (master: RedisServer) => void | Promise<void>;
}

const NONE: Trouble = { away: 0, begin: () => undefined };

/** The contract of `quorumLock()` on a number of masters. */
export function describeQuorumLock(name: string, count: number, { away, begin }: Trouble = NONE): void {
  describe(`on ${name}`, () => {
    let masters: Masters;

    beforeAll(async () => {
      masters = await Masters.start(count);
      for (const master of masters.servers.slice(0, away)) await begin(master);
    });

    afterAll(() => masters.stop());

    describeLockStrategy({
      name: `quorumLock on ${name}`,
      traits: { scope: 'shared', order: 'none', fencing: false },
      create: () => quorumLock({ nodes: masters.urls }),
      leftovers: () => keysOf(masters.urls.slice(away)),
      worker: {
        file: compiledWorker(require.resolve('./quorum.worker')),
        env: () => ({ LOCK_REDIS_URLS: masters.urls.join(',') }),
      },
    });
  });
}
