/** Adds up what the processes report about each key template, such as `stock:<id>`. */
import { usualDuration } from '../../../core/diagnostics/call-history.js';
import type { ListedProcess } from '../../../contracts/lock-list.js';
import { latestRunOf } from '../job-rows.js';
import { serverOf } from '../model/formatting.js';
import { MIN_USUAL_CALLS } from '../model/hold-time.js';
import { sum, sumOfSteps, withHost, type TemplateStats } from '../model/lock-view.js';
import type { Summary, TemplateSummary } from '../model/peer-protocol.js';

export function templatesOf(
  strategy: string,
  summaries: ReadonlyMap<string, Summary>,
  processes: ReadonlyMap<string, ListedProcess>,
): ReadonlyMap<string, TemplateStats> {
  const reported = new Map<string, ProcessTemplateSummary[]>();
  for (const [name, { templates }] of summaries) {
    for (const summary of templates)
      reported.getOrInsert(summary.template, []).push({ ...summary, process: processes.get(name) });
  }
  return new Map([...reported].map(([template, all]) => [template, mergeTemplate(strategy, template, all)]));
}

interface ProcessTemplateSummary extends TemplateSummary {
  readonly process: ListedProcess | undefined;
}

/**
 * Adds up the statistics of one key template from all processes in a single pass. Merging a hundred processes
 * one by one would take seconds.
 */
function mergeTemplate(
  strategy: string,
  template: string,
  all: readonly ProcessTemplateSummary[],
): TemplateStats {
  const leader = all.find(({ leads }) => leads !== undefined);
  const isJob = all.some((reported) => reported.isJob);
  const holds = all.flatMap((reported) => reported.holds);
  const longest = all.reduce((one, other) => (other.longestWait > one.longestWait ? other : one));
  return {
    strategy,
    template,
    isJob,
    label: all.find(({ label }) => label !== undefined)?.label,
    limit: Math.max(...all.map(({ limit }) => limit)),
    holding: sum(all.map(({ holding }) => holding)),
    waiting: sum(all.map(({ waiting }) => waiting)),
    longestWait: longest.longestWait,
    longestWaitKey: longest.longestWaitKey,
    elsewhere: all.find(({ elsewhere }) => elsewhere !== undefined)?.elsewhere,
    leads: leader?.leads,
    leader: leader?.process && serverOf(leader.process),
    steps: sumOfSteps(all.map(({ steps }) => steps)),
    usualWait: usualDuration(all.flatMap(({ waits }) => waits)),
    usualHold: usualDuration(holds),
    medianHold: medianOf(holds),
    normalHold: usualDuration(holds, isJob ? 0 : 1),
    runs: all.flatMap(({ process, runs }) => withHost(runs, process)).sort((a, b) => b.from - a.from),
    lastSuccess: latestRunOf(
      all.flatMap(({ process, lastSuccess: run }) => withHost(run ? [run] : [], process)),
    ),
    failures: all.flatMap(({ failures = [] }) => failures),
  };
}

/** @param pairs - a histogram, as a flat list of buckets and their counts */
function medianOf(pairs: readonly number[]): number | undefined {
  const calls = sum(pairs.filter((_, place) => place % 2 === 1));
  return calls < MIN_USUAL_CALLS ? undefined : usualDuration(pairs, Math.floor(calls / 2));
}
