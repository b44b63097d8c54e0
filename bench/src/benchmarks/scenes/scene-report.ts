/** Turns the measured times into the table and its targets. */
import type { Report, Target } from '../../benchmark';
import { median, medianRatio } from '../../measuring/statistics';
import { digits, times } from '../../report/tables';
import type { SceneOutline } from './catalog';
import type { Setup } from './setups';

/** Milliseconds of CPU time per call: for each size of the scene, the times of its rounds. */
type Times = readonly (readonly number[])[];

export interface SceneTimes {
  readonly byHand: Times;
  readonly locked: Times;
}

export interface Column {
  readonly setup: Setup;
  readonly scenes: ReadonlyMap<SceneOutline, SceneTimes>;
}

/** A cost that is proportional to the input has a growth of at most 1. The rest allows for noise. */
const MAX_GROWTH = 1.25;

interface Cell {
  readonly text: string;
  /** The figure that the row's goal limits. */
  readonly value: number;
}

interface Row {
  readonly title: string;
  readonly goal: number;
  cellOf(times: SceneTimes): Cell;
}

export function reportOn(columns: readonly Column[]): Report {
  const rows = [...(columns.at(0)?.scenes.keys() ?? [])].flatMap((scene) =>
    rowsOf(scene).map((row) => ({
      ...row,
      cells: columns.map(({ scenes }) => row.cellOf(scenes.get(scene) ?? { byHand: [], locked: [] })),
    })),
  );
  const targets = rows.map(({ title, goal, cells }): Target => {
    const values = cells.map(({ value }) => value);
    const worst = Math.max(...values);
    const { setup } = columns[values.findIndex((value) => Object.is(value, worst))];
    return {
      benchmark: 'scenes',
      what: title,
      goal: `<= ${goal} x`,
      measured: `${times(worst)} (${setup.title})`,
      met: worst <= goal,
    };
  });
  const table = {
    title: 'CPU time relative to the same work by hand',
    columns: ['', ...columns.map(({ setup }) => setup.title)],
    rows: rows.map(({ title, cells }) => [title, ...cells.map(({ text }) => text)]),
  };
  return { tables: [table], targets, plots: [] };
}

function rowsOf(scene: SceneOutline): readonly Row[] {
  const { sizes, goals, growthTitle } = scene;
  const ratios = sizes.flatMap((size, at): readonly Row[] =>
    size in goals
      ? [{ title: scene.title(size), goal: goals[size], cellOf: (each) => ratioCell(each, at) }]
      : [],
  );
  if (growthTitle === undefined) return ratios;
  return [...ratios, { title: growthTitle, goal: MAX_GROWTH, cellOf: (each) => growthCell(each, sizes) }];
}

function ratioCell({ byHand, locked }: SceneTimes, at: number): Cell {
  const value = medianRatio(locked[at], byHand[at]);
  return { value, text: `${digits(value)} (${digits(median(byHand[at]))} ms)` };
}

/** Growth that the work by hand shows too, such as that of collecting a large result's garbage, doesn't count against the library. */
function growthCell({ byHand, locked }: SceneTimes, sizes: readonly number[]): Cell {
  const [ours, theirs] = [growthOf(locked, sizes), growthOf(byHand, sizes)];
  return { value: ours / Math.max(1, theirs), text: `${digits(ours)} (${digits(theirs)})` };
}

/** The cost per unit of input at the largest size, divided by that at the second size. At the smallest, the lock's fixed cost would hide any growth. */
function growthOf(rounds: Times, sizes: readonly number[]): number {
  const last = sizes.length - 1;
  return medianRatio(rounds[last], rounds[1]) / (sizes[last] / sizes[1]);
}
