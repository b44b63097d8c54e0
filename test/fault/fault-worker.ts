import { createLocks, type LockStrategy } from 'nestjs-distributed-lock';
import { contextOf, prepare } from '../../libs/lock/src/testing/strategy-contract/strategy-under-test';
import { Arrivals, Caller, type WorkerCommand, type WorkerPlan, type WorkerSubject } from './caller';
import { HistoryRecorder, watchForStalls } from './history-recorder';
import { RECIPES } from './subjects/recipes';

const MAX_SHUTDOWN_MS = 10_000;

/** A process that takes locks all the time, and records what happens. */
async function main(plan: WorkerPlan): Promise<void> {
  // The test process has died.
  process.once('disconnect', leaveAtOnce);
  const recorder = new HistoryRecorder(plan.historyFile, plan.process, plan.life);
  const subject: WorkerSubject = await RECIPES[plan.recipe](plan.urls);
  const setup = await prepare(() => subject.strategy);
  const strategy = setup.factory(contextOf(setup, 'fault'));
  await connect(strategy, plan);
  const locks = plan.hasCarts ? await createLocks({ strategy: () => strategy }) : undefined;
  recorder.started();
  const unwatch = watchForStalls((since) => recorder.stalled(since));
  const arrivals = new Arrivals(strategy, (call) => recorder.call(call, { is: 'arrived' }));
  const caller = new Caller({ plan, strategy, locks, recorder, arrivals, work: subject.work });

  const over = plan.mode === 'probe' ? caller.probe() : caller.work();
  const leaves = new Promise<void>((resolve) => {
    process.on('message', (command: WorkerCommand) => {
      caller.stop();
      if (command === 'leave') resolve();
    });
  });
  process.send?.('ready');
  await Promise.race([over, leaves]);
  strategy.rejectWaiters?.();
  // Calls that hold a lock may finish.
  await Promise.race([over, new Promise((resolve) => setTimeout(resolve, MAX_SHUTDOWN_MS).unref())]);
  await (locks ?? strategy).close?.();
  await setup.dispose?.();
  unwatch();
  recorder.ended();
  // From now on, the process only keeps running if the strategy left something open.
  process.off('disconnect', leaveAtOnce);
  process.disconnect();
}

/**
 * Doesn't await the ten seconds for which a start on a young Redis waits, because a round would be over by then. So the calls meet the
 * grace period, as those of an application that has started before its Redis.
 */
async function connect(strategy: LockStrategy, plan: WorkerPlan): Promise<void> {
  const starting = strategy.connect?.();
  if (!plan.recipe.startsWith('redis')) return starting;
  await Promise.race([starting, strategy.inspect?.('start').catch(() => undefined)]);
}

function leaveAtOnce(): void {
  process.exit(1);
}

main(JSON.parse(process.argv[2] ?? '') as WorkerPlan).catch((error: unknown) => {
  console.error(error);
  process.exit(1);
});
