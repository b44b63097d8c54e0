import { isWanted, type Benchmark, type Report, type Settings, type Table } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits } from '../report/tables';
import { sellCarts, type Figures, type Scene } from './cart-market';
import { DATABASES } from './sale';

const BASE = 'row locks';
const PIPELINE = ' + pipeline';
const OURS = ['typeormLock', 'redisLock'];
const SCENES = [
  { name: 'free', size: 5, callers: 1, overlaps: false },
  { name: 'overlapping', size: 5, callers: 3, overlaps: true },
] as const;

export const nested: Benchmark = {
  name: 'nested',
  subject: 'two servers run a checkout, which locks five articles and calls a locked method for each',
  seconds: 100,
  run,
};

async function run(settings: Settings): Promise<Report> {
  const tables: Table[] = [];
  for (const database of DATABASES) {
    const endings = database.name === 'PostgreSQL' ? ['', PIPELINE] : [''];
    const named = (ways: readonly string[]): readonly string[] =>
      endings.flatMap((ending) => ways.map((way) => way + ending));
    const ways = named([BASE, ...OURS.filter((way) => isWanted(settings, way))]);
    const plan = { name: 'nested', ways, ours: named(OURS), scenes: SCENES, warmUps: SCENES };
    const turns = await sellCarts(database, plan, {
      ...settings,
      seconds: settings.seconds / DATABASES.length,
    });
    tables.push(tableOf(database.name, ways, turns));
  }
  return { tables, targets: [], plots: [] };
}

function tableOf(database: string, ways: readonly string[], turns: readonly Figures[]): Table {
  const rates = (way: string, scene: Scene): number[] =>
    turns.filter((each) => each.way === way && each.scene === scene).map(({ rate }) => rate);
  const baseOf = (way: string): string => (way.endsWith(PIPELINE) ? BASE + PIPELINE : BASE);
  return {
    title: `${database}: speed of a checkout of five, relative to row locks by hand`,
    columns: ['', ...SCENES.map(({ name }) => name), 'checkouts/s, free'],
    rows: ways.map((way) => [
      way,
      ...SCENES.map((scene) => digits(medianRatio(rates(way, scene), rates(baseOf(way), scene)))),
      digits(median(rates(way, SCENES[0]))),
    ]),
  };
}
