import { isWanted, type Benchmark, type Report, type Settings, type Table } from '../benchmark';
import { median, medianRatio } from '../measuring/statistics';
import { digits, times } from '../report/tables';
import { sellCarts, type Figures, type Scene } from './cart-market';
import { DATABASES } from './sale';

const BY_HAND = ['row locks', 'row locks + pipeline', 'redlock'];
const OURS = ['redisLock', 'takeAhead', 'cart key', 'mapped rows', 'mapped rows + pipeline'];
const SCENES = [
  { name: '5 free', size: 5, callers: 1, overlaps: false },
  { name: '30 free', size: 30, callers: 1, overlaps: false },
  { name: '5 overlapping', size: 5, callers: 3, overlaps: true },
  { name: '30 overlapping', size: 30, callers: 3, overlaps: true },
] as const;
const [, THIRTY_FREE, , THIRTY_OVERLAPPING] = SCENES;
const GOAL = 3;
/** The share of the rate by hand that a key per cart should reach. */
const CART_KEY_GOAL = 0.65;

export const cart: Benchmark = {
  name: 'cart',
  subject: 'two servers sell carts of 5 and 30 articles, with one key per article or per cart',
  seconds: 200,
  run,
};

async function run(settings: Settings): Promise<Report> {
  const ways = [...BY_HAND, ...OURS].filter((way) => isWanted(settings, way));
  const [postgres] = DATABASES;
  const plan = { name: 'cart', ways, ours: OURS, scenes: SCENES, warmUps: [THIRTY_OVERLAPPING, THIRTY_FREE] };
  return report(ways, await sellCarts(postgres, plan, settings));
}

function report(ways: readonly string[], turns: readonly Figures[]): Report {
  const of = (way: string, scene: Scene, figure: 'rate' | 'cost' = 'rate'): number[] =>
    turns.filter((each) => each.way === way && each.scene === scene).map((each) => each[figure]);
  const ratio = (way: string, base: string, scene: Scene): number =>
    medianRatio(of(way, scene), of(base, scene));
  const names = SCENES.map(({ name }) => name);
  const rates: Table = {
    title: 'Carts per second, by the number of their products',
    columns: ['', ...names, 'processor ms, 30 free'],
    rows: ways.map((way) => [
      way,
      ...SCENES.map((scene) => digits(median(of(way, scene)))),
      digits(median(of(way, THIRTY_FREE, 'cost'))),
    ]),
  };
  const ratios: Table = {
    title: 'Relative speed',
    columns: ['', ...names],
    rows: [
      ['takeAhead', 'redisLock'],
      ['redisLock', 'redlock'],
      ['takeAhead', 'redlock'],
      ['takeAhead', 'row locks'],
      ['cart key', 'row locks'],
      ['mapped rows', 'row locks'],
      ['mapped rows + pipeline', 'row locks + pipeline'],
      ['mapped rows + pipeline', 'mapped rows'],
    ].map(([way, base]) => [
      `${way} against ${base}`,
      ...SCENES.map((scene) => digits(ratio(way, base, scene))),
    ]),
  };
  const gain = ratio('takeAhead', 'redisLock', THIRTY_FREE);
  const share = ratio('cart key', 'row locks', THIRTY_FREE);
  return {
    tables: [rates, ratios],
    targets: [
      {
        benchmark: 'cart',
        what: '30 free keys, takeAhead against redisLock without it',
        goal: `>= ${GOAL} x`,
        measured: times(gain),
        met: Number.isNaN(gain) ? undefined : gain >= GOAL,
      },
      {
        benchmark: 'cart',
        what: '30 free rows, a key per cart against row locks by hand',
        goal: `>= ${CART_KEY_GOAL} x`,
        measured: times(share),
        met: Number.isNaN(share) ? undefined : share >= CART_KEY_GOAL,
      },
    ],
    plots: [],
  };
}
