import { spawn } from 'node:child_process';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { connect } from 'amqplib';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { startRabbitmq, type RabbitmqServer } from '../support/servers/rabbitmq-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import type { ConsumerSettings } from './events.worker';

const EVENTS = 80;
const LIMIT_MS = 60_000;

type Variant = Pick<ConsumerSettings, 'acknowledgement' | 'closing'>;

describe('two consumers of RabbitMQ, with 80 events of one account', () => {
  let rabbitmq: RabbitmqServer;
  let worker: string;

  beforeAll(async () => {
    rabbitmq = await startRabbitmq();
    worker = compiledWorker(join(__dirname, 'events.worker.ts'));
  });

  /** Runs `meanwhile` once the first event is handled, and resolves when each event was handled or logged as dropped. */
  async function play(
    variant: Variant,
    meanwhile?: (
      stopOne: () => Promise<unknown>,
      redis: RedisServer,
      story: () => string,
    ) => Promise<unknown>,
  ) {
    const [redis, queue, connection] = [await startRedis(), randomUUID(), await connect(rabbitmq.url)];
    const file = join(redis.folder, 'story');
    writeFileSync(file, '');
    const story = (): string => readFileSync(file, 'utf8');
    const handled = (): number => new Set(story().match(/^ends \d+/gm)).size;
    const dropped = (): number =>
      [...story().matchAll(/^Accounts.changed dropped (?:an|(\d+)) events? for "account:7"/gm)].reduce(
        (sum, [, count = 1]) => sum + Number(count),
        0,
      );
    const settings: ConsumerSettings = {
      ...variant,
      rabbitmq: rabbitmq.url,
      redis: redis.url,
      queue,
      story: file,
    };
    const consumers = [0, 1].map(() =>
      spawn(process.execPath, [worker, JSON.stringify(settings)], { stdio: 'ignore' }),
    );
    try {
      const channel = await connection.createChannel();
      await eventually(
        'both consume',
        async () => (await channel.assertQueue(queue)).consumerCount === 2,
        LIMIT_MS,
      );
      for (let data = 0; data < EVENTS; data += 1)
        channel.sendToQueue(queue, Buffer.from(JSON.stringify({ pattern: 'changed', data })));
      await eventually('one is handled', () => handled() > 0);
      await meanwhile?.(() => (consumers[0].kill('SIGTERM'), once(consumers[0], 'exit')), redis, story);
      const isOver = (): boolean =>
        handled() + (variant.acknowledgement === 'manual' ? 0 : dropped()) >= EVENTS;
      await eventually('each is handled or logged', isOver, LIMIT_MS);
      const overlaps = story()
        .match(/^(begins|ends)/gm)
        ?.join()
        .includes('begins,begins');
      return { handled: handled(), dropped: dropped(), overlaps };
    } finally {
      for (const consumer of consumers) consumer.kill('SIGKILL');
      await connection.close();
      await redis.stop();
    }
  }

  // The scenes of a test run side by side, because each takes eight seconds.

  it('handle all through a backlog, an outage of Redis, and a shutdown with manual acknowledgement', async () => {
    const outage = async (_: unknown, redis: RedisServer, story: () => string): Promise<void> => {
      await redis.kill();
      const killedAt = Date.now();
      await eventually('other calls would have failed', () => Date.now() > killedAt + 7_000);
      expect(story()).toMatch(/has waited .* may be down/);
      await redis.restart({ keepData: false });
    };
    const outcomes = await Promise.all([
      play({ acknowledgement: 'automatic', closing: 'shutdown hooks' }),
      play({ acknowledgement: 'manual', closing: 'shutdown hooks' }, outage),
      play({ acknowledgement: 'manual', closing: 'app.close()' }, (stopOne) => stopOne()),
      play({ acknowledgement: 'manual', closing: 'shutdown hooks' }, (stopOne) => stopOne()),
    ]);
    expect(outcomes).toMatchObject(Array(4).fill({ handled: EVENTS, overlaps: false }));
  });

  it('lose only what the log names when one shuts down with automatic acknowledgement', async () => {
    const closings = ['shutdown hooks', 'app.close()'] as const;
    const outcomes = await Promise.all(
      closings.map((closing) => play({ acknowledgement: 'automatic', closing }, (stopOne) => stopOne())),
    );
    for (const { handled, dropped, overlaps } of outcomes)
      expect({ events: handled + dropped, overlaps }).toEqual({ events: EVENTS, overlaps: false });
  });
});
