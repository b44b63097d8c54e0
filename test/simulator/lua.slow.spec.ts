import { Redis } from 'ioredis';
import { SCRIPTS } from '../../libs/lock/src/stores/redis/core/scripts/scripts.generated';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { Scripts } from './lua';
import { planOf } from './plan';
import { type Connection, type LockKeys, Refused, Server, START_OF_TIME } from './server';
import { Simulation } from './simulation';
import { loadSubject } from './subject';
import { World } from './world';

interface Sample {
  readonly script: string;
  readonly keys: LockKeys;
  readonly args: readonly string[];
  /** Milliseconds of the server's clock. */
  readonly time: number;
}

const SEEDS = [1, 2, 3, 4, 5, 6, 7, 8];
const SAMPLES_PER_SEED = 150;

let shared: SharedServer;
let redis: Redis;
let inboxes: Redis;

beforeAll(async () => {
  shared = await sharedRedis();
  redis = new Redis(shared.url);
  inboxes = new Redis(shared.url);
});
afterAll(async () => {
  redis.disconnect();
  inboxes.disconnect();
  await shared.stop();
});

it('answers scripts as Redis does', async () => {
  const scripts = await Scripts.load(
    Object.fromEntries(Object.entries(SCRIPTS).map(([name, { source }]) => [name, source])),
  );
  for (const seed of SEEDS) {
    const samples = await samplesOf(seed);
    const world = new World(seed);
    const simulated = new Server('simulated', world, scripts, new Map());
    // Half of the processes are heard.
    for (const inbox of new Set(samples.map(inboxOf).filter((_, at) => at % 2 === 0))) {
      simulated.subscribe({ publish: () => undefined } as unknown as Connection, inbox);
      await inboxes.ssubscribe(inbox);
    }
    for (const { script, keys, args, time } of samples) {
      world.now = time - START_OF_TIME;
      const reply = simulated.run(undefined, script, keys, args);
      const real = await runOnRedis(script as keyof typeof SCRIPTS, keys, args, time);
      expect([script, args, reply instanceof Refused ? reply.message : reply]).toEqual([script, args, real]);
    }
    for (const { state, queue } of samples.map(({ keys }) => keys)) await redis.del(state, queue);
    await inboxes.sunsubscribe();
  }
}, 300_000);

/** The first scripts of a simulated run, with names of its own. */
async function samplesOf(seed: number): Promise<readonly Sample[]> {
  const samples: Sample[] = [];
  const plan = planOf(seed);
  const simulation = new Simulation(await loadSubject(), {
    ...plan,
    settings: { ...plan.settings, isCluster: false },
    faults: [],
  });
  const [server] = simulation.servers;
  const run = server.run.bind(server);
  server.run = (connection, script, { state, queue }, args) => {
    const prefix = `simulator ${process.pid} ${seed} `;
    samples.push({ script, keys: { state: prefix + state, queue: prefix + queue }, args, time: server.time });
    return run(connection, script, { state, queue }, args);
  };
  simulation.run();
  return samples.slice(0, SAMPLES_PER_SEED);
}

function inboxOf({ args: [caller = '', wire = 'S'] }: Sample): string {
  return wire.slice(1) + caller.slice(0, 32);
}

/** The line that reads the clock is replaced. */
async function runOnRedis(
  script: keyof typeof SCRIPTS,
  { state, queue }: LockKeys,
  args: readonly string[],
  time: number,
): Promise<unknown> {
  const clock = `{ '${Math.floor(time / 1_000)}', '${Math.floor((time % 1_000) * 1_000)}' }`;
  const source = SCRIPTS[script].source.replaceAll("redis.call('TIME')", clock);
  const keys = script === 'extend' ? [state] : [state, queue];
  return redis.eval(source, keys.length, ...keys, ...args);
}
