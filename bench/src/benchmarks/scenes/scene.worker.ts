import { processorTime, serve } from '../../workers/worker';
import { startApplication, type Application } from './application';
import { SCENES, type Scene, type SceneName } from './catalog';
import type { ApplicationInput } from './setups';

export interface TurnInput {
  readonly name: SceneName;
  readonly size: number;
  /** The scene is repeated until this time has passed. */
  readonly milliseconds: number;
}

let application: Application;
/** By the title of their row. If a large input were built for each turn, the turn would pay for its garbage. */
const preparedCalls = new Map<string, () => Promise<boolean>>();

serve({
  async open(input: ApplicationInput) {
    application = await startApplication(input);
  },

  /** Resolves to the milliseconds of CPU time per call. */
  async play({ name, size, milliseconds }: TurnInput): Promise<number> {
    const scene: Scene = SCENES[name];
    const title = scene.title(size);
    const call = preparedCalls.get(title) ?? scene.prepare(application, size);
    preparedCalls.set(title, call);
    const until = performance.now() + milliseconds;
    const before = processorTime();
    let calls = 0;
    do {
      if (!(await call())) throw new Error(`"${title}" had a wrong result.`);
      calls += 1;
    } while (performance.now() < until);
    // The clock still runs, because counting waits for work that the calls have left behind.
    const stored = await scene.store?.count(application);
    const time = processorTime() - before;
    const expected = scene.store && calls * scene.store.perCall(size);
    if (stored !== expected) throw new Error(`"${title}" stored ${stored} instead of ${expected}.`);
    await scene.store?.clear(application);
    return time / calls;
  },
});
