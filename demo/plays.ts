import type { JobRecord } from 'nestjs-distributed-lock';
import { Play, type Verdict } from './play.js';
import { type BatchSceneResult, runBatchScene } from './scenes/batch-scene.js';
import { BATCH_CASES, type BatchCase, WEB_CASES, type WebCase } from './scenes/strategies.js';
import { BUYERS, ITEMS, runWebScene, type WebSceneResult } from './scenes/web-scene.js';

/** The servers of the current scene, whose locks the dashboard shows. */
export const shownServers: string[] = [];

function show(urls: readonly string[]): void {
  shownServers.splice(0, shownServers.length, ...urls);
}

export const webPlay = new Play<WebCase, WebSceneResult>({
  title: `Web servers behind a load balancer sell ${ITEMS} items to ${BUYERS} buyers at once`,
  cases: WEB_CASES,
  // One after another, because their times are compared.
  concurrent: false,
  nameOf: ({ strategy, servers, batch }) =>
    `${strategy}${batch ? ' with batch' : ''}, ${servers === 1 ? '1 server' : `${servers} servers`}`,
  run: ({ servers, batch }, environment, onProgress) =>
    runWebScene({
      ...{ servers, batch, environment, onProgress },
      onServers: show,
    }),
  judge: judgeSale,
  columns: ['sold', 'refused', 'oversold', 'time', 'p50', 'p99', 'out of\norder', 'database\nconnections'],
  cells: ({ sold, refused, oversold, time, p50, p99, outOfOrder, connections }) => [
    ...[sold, refused, oversold],
    ...[time, p50, p99].map((milliseconds) => `${Math.round(milliseconds)} ms`),
    ...[outOfOrder, connections ?? '-'],
  ],
});

function judgeSale({ expected, strategy }: WebCase, result: WebSceneResult): Verdict {
  const { failures, oversold, sold, left } = result;
  if (failures.length > 0)
    return { right: false, text: `WRONG: ${failures.length} failed, ${failures[0]?.slice(0, 40)}` };
  if (expected === 'oversold') {
    if (oversold === 0) return { right: false, text: 'WRONG: it must oversell' };
    return { right: true, text: strategy === 'none' ? 'oversold: no lock' : 'oversold: two locks' };
  }
  if (sold === ITEMS && left === 0) return { right: true, text: `exactly ${ITEMS}` };
  return { right: false, text: `WRONG: ${sold} sold, ${left} left of ${ITEMS}` };
}

const TICKS = 2;

export const batchPlay = new Play<BatchCase, BatchSceneResult>({
  title: `Two batch servers have the same job, and the clock of the second is two seconds late: ${TICKS} ticks`,
  cases: BATCH_CASES,
  concurrent: true,
  nameOf: ({ strategy }) => strategy,
  // The dashboard shows the servers of `sqlLock()`, because every machine can play those.
  run: ({ strategy }, environment, onProgress) =>
    runBatchScene({
      ticks: TICKS,
      environment,
      onProgress,
      onServers: strategy === 'sql' ? show : undefined,
    }),
  judge: judgeRuns,
  columns: ['runs\na tick', 'its record, read after\nboth servers stopped'],
  cells: ({ runsPerTick, record }) => [runsPerTick.join(', '), recordText(record)],
});

function recordText({ lastRun, nextDueAt }: Partial<JobRecord> = {}): string {
  if (lastRun === undefined) return '-';
  const { outcome, tick, server } = lastRun;
  const clock = (time?: Date): string => time?.toTimeString().slice(0, 8) ?? 'never';
  return `${clock(tick)} ${outcome} in process ${server.pid}, next ${clock(nextDueAt)}`;
}

function judgeRuns({ runsPerTick, keepsRecord = false }: BatchCase, result: BatchSceneResult): Verdict {
  const right = result.runsPerTick.every((runs) => runs === runsPerTick);
  if (!right) return { right, text: `WRONG: it must be ${runsPerTick} a tick` };
  if (keepsRecord && result.record?.lastSuccess === undefined)
    return { right: false, text: 'WRONG: the record has no success' };
  return { right, text: runsPerTick === 1 ? 'one runs it, the other skips' : 'both run it' };
}
