/**
 * Times what users call, on small and large inputs, against the same work by hand.
 *
 * `catalog.ts` has the scenes, and `setups.ts` the columns. A scene takes its locks through `locking.ts` and sends its queries through
 * `database.ts`, so it knows neither its ORM nor whether its process has the library. This file gives the processes their turns.
 */
import { startMysql } from '../../../../test/support/servers/mysql-server';
import { startPostgres } from '../../../../test/support/servers/postgres-server';
import { provideServer } from '../../../../test/support/servers/provide-servers';
import { isWanted, type Benchmark, type Report, type Settings } from '../../benchmark';
import { Worker } from '../../workers/team';
import { SCENES, type SceneName, type SceneOutline } from './catalog';
import { reportOn, type Column, type SceneTimes } from './scene-report';
import type { TurnInput } from './scene.worker';
import { SETUPS, type ApplicationInput, type Setup } from './setups';
import type { StartupInput } from './startup.worker';
import { createTables } from './tables';

const TURN_MS = 40;
const MIN_ROUNDS = 3;
/** The share of a setup's time in which plain locked calls warm the code up. */
const WARM_UP_SHARE = 0.2;
const PROVIDERS_PER_LOCKED_METHOD = 4;

const STARTUP: SceneOutline = {
  title: (size) => `startup, ${size.toLocaleString('en-US')} providers`,
  sizes: [20, 2_000],
  goals: { 20: 1.7, 2_000: 1.7 },
};

export const scenes: Benchmark = {
  name: 'scenes',
  subject:
    'statements, results, nested calls, keys, jobs, the interceptor and the startup, against the work by hand',
  // The startups come on top.
  seconds: 100,
  run,
};

type Stage = Omit<ApplicationInput, 'hasLibrary'>;

/** One turn of one process. Resolves to the milliseconds of CPU time per call. */
type Turn = (size: number, hasLibrary: boolean) => Promise<number>;

async function run(settings: Settings): Promise<Report> {
  const redis = await settings.startRedis();
  const columns: Column[] = [];
  for (const setup of SETUPS.filter(({ name }) => isWanted(settings, name))) {
    settings.progress(setup.title);
    const server = await startServer(setup, settings);
    try {
      await createTables(server.url);
      const stage = { setup, databaseUrl: server.url, redisUrl: redis.url };
      const times = await playScenes(stage, settings.seconds / SETUPS.length);
      settings.progress(`${setup.title}, startup`);
      times.set(
        STARTUP,
        await playRounds(STARTUP, 0, (size, hasLibrary) => startOnce({ ...stage, hasLibrary }, size)),
      );
      columns.push({ setup, scenes: times });
    } finally {
      await server.stop();
    }
  }
  return reportOn(columns);
}

async function startServer(
  { server }: Setup,
  { progress }: Settings,
): Promise<{ url: string; stop(): Promise<void> }> {
  if (server === 'PostgreSQL') return startPostgres();
  await provideServer('mysql', { say: progress });
  return startMysql();
}

async function playScenes(stage: Stage, seconds: number): Promise<Map<SceneOutline, SceneTimes>> {
  const [byHand, locked] = [0, 1].map(() => new Worker('benchmarks/scenes/scene.worker'));
  const play = (hasLibrary: boolean, input: TurnInput): Promise<number> =>
    (hasLibrary ? locked : byHand).ask('play', input, input.milliseconds / 1_000);
  const names = Object.keys(SCENES) as SceneName[];
  const times = new Map<SceneOutline, SceneTimes>();
  try {
    await Promise.all([
      byHand.ask('open', { ...stage, hasLibrary: false } satisfies ApplicationInput),
      locked.ask('open', { ...stage, hasLibrary: true } satisfies ApplicationInput),
    ]);
    const warmUp = { name: 'nested', size: 2, milliseconds: seconds * WARM_UP_SHARE * 1_000 } as const;
    await Promise.all([play(false, warmUp), play(true, warmUp)]);
    for (const name of names) {
      const turn: Turn = (size, hasLibrary) => play(hasLibrary, { name, size, milliseconds: TURN_MS });
      const share = (seconds * (1 - WARM_UP_SHARE)) / names.length;
      // The first quarter warms this scene's own code up.
      await playRounds(SCENES[name], share / 4, turn, 1);
      times.set(SCENES[name], await playRounds(SCENES[name], (share * 3) / 4, turn));
    }
  } finally {
    await Promise.all([byHand.kill(), locked.kill()]);
  }
  return times;
}

/** In a round, both processes have a turn at each size. Which of them begins changes from round to round. */
async function playRounds(
  { sizes }: SceneOutline,
  seconds: number,
  turn: Turn,
  minRounds = MIN_ROUNDS,
): Promise<SceneTimes> {
  const [byHand, locked] = [0, 1].map(() => sizes.map((): number[] => []));
  const until = performance.now() + seconds * 1_000;
  for (let round = 0; round < minRounds || performance.now() < until; round += 1)
    for (const [at, size] of sizes.entries())
      for (const hasLibrary of round % 2 === 0 ? [false, true] : [true, false])
        (hasLibrary ? locked : byHand)[at].push(await turn(size, hasLibrary));
  return { byHand, locked };
}

async function startOnce(input: ApplicationInput, providers: number): Promise<number> {
  const worker = new Worker('benchmarks/scenes/startup.worker');
  const lockedMethods = providers / PROVIDERS_PER_LOCKED_METHOD;
  try {
    return await worker.ask('start', { ...input, providers, lockedMethods } satisfies StartupInput);
  } finally {
    await worker.kill();
  }
}
