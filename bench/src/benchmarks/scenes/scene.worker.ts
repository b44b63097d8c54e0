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

serve({
  async open(input: ApplicationInput) {
    application = await startApplication(input);
  },

  /** Resolves to the milliseconds of CPU time per call. */
  async play({ name, size, milliseconds }: TurnInput): Promise<number> {
    const scene: Scene = SCENES[name];
    const call = scene.prepare(application, size);
    const until = performance.now() + milliseconds;
    const before = processorTime();
    let calls = 0;
    do {
      if (!(await call())) throw new Error(`"${scene.title(size)}" had a wrong result.`);
      calls += 1;
    } while (performance.now() < until);
    // The clock still runs, because counting waits for work that the calls have left behind.
    const stored = await scene.store?.count(application);
    const time = processorTime() - before;
    const expected = scene.store && calls * scene.store.perCall(size);
    if (stored !== expected)
      throw new Error(`"${scene.title(size)}" stored ${stored} instead of ${expected}.`);
    await scene.store?.clear(application);
    return time / calls;
  },
});
