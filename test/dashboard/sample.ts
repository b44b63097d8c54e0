import type { ListedHolder } from '../../libs/lock/src/contracts/lock-list';
import type {
  Activity,
  Hold,
  JobRow,
  LockRow,
  LockDetails,
  Overview,
  StoreState,
  TemplateRow,
} from '../../libs/lock/src/observe/watch/model/dashboard.types';

/*
 * A shop at 03:14:07, in trouble: an import hangs, the catalogue waits for it, and article 42 is in demand.
 */

const SECOND = 1_000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;

const REDIS: StoreState = { name: 'Redis', isAvailable: true, latency: 0.6, failures: 0 };

const FAILED_RUN: Hold = {
  ...run('worker-2', 4_197, 250),
  outcome: 'failed',
  error: 'QueryFailedError 23505',
};

export const OVERVIEW: Overview = {
  name: 'shop-production',
  store: REDIS,
  processes: 6,
  longestWait: 347 * SECOND,
  troubled: [
    lane({
      key: 'import:northwind',
      template: 'import:<supplier>',
      trouble: 'stuck',
      holders: [
        holder('CatalogImport.run', 'worker-2', 372, {
          trace: '4bf92f3577b34da6a3ce929d0e0e4736',
          remaining: 24 * SECOND,
          token: 1_795_316_875_120_000,
        }),
      ],
      waiting: 7,
      waiters: [
        group('CatalogImport.run', [347, 301, 157]),
        group('CatalogPublisher.publish', [326]),
        group('PriceSync.apply', [235, 79]),
        group('SupplierController.preview', [3], [341, 324, 293, 264, 247, 209, 173, 142, 98, 64, 25]),
      ],
      holds: [
        ...holds('worker-1', [891, 877], [784, 765], [660, 634], [584, 561], [516, 489]),
        ...holds('worker-2', [824, 800], [744, 718], [554, 531], [435, 407], [372, 0]),
        ...holds('worker-3', [852, 835], [702, 679], [625, 605], [467, 451]),
      ].sort((a, b) => b.from - a.from),
      holdTime: { kind: 'usual', time: 21 * SECOND },
      turnedAway: 11,
    }),
    lane({
      key: 'catalog',
      trouble: 'stuck behind',
      behind: 'import:northwind',
      holders: [holder('CatalogPublisher.publish', 'web-1', 327)],
      waiting: 4,
      waiters: [group('ProductController.update', [4.2, 3.1, 2.4, 0.9], [290, 240, 190, 140, 90, 40], 63)],
      holds: holds(
        'web-1',
        ...[
          [880, 877],
          [819, 813],
          [759, 755],
          [701, 698],
          [640, 633],
          [583, 578],
          [520, 515],
          [458, 453],
        ],
        ...[
          [399, 394],
          [327, 0],
        ],
      ),
      activity: activity(
        () => 0,
        (step) => (step < 57 ? 0 : 3 + noise(step, 5)),
      ),
      holdTime: { kind: 'usual', time: 2 * SECOND },
      turnedAway: 63,
    }),
    lane({
      key: 'stock:42',
      template: 'stock:<id>',
      trouble: 'crowded',
      holders: [holder('StockService.order', 'web-1', 0.08)],
      waiting: 31,
      waiters: [
        group('StockService.order', [2.6, ...Array.from({ length: 30 }, (_, place) => 2.5 - place * 0.08)]),
      ],
      activity: activity(
        (step) => (step < 68 ? 9 + noise(step, 16) : 108 + noise(step, 14)),
        (step) => (step < 68 ? 0 : Math.min(31, 10 + (step - 68) * 2.6) - noise(step, 3)),
      ),
      rate: 12,
      holdTime: { kind: 'usual', time: 110 },
      turnedAway: 2,
    }),
  ],
  moreTroubled: 0,
  templates: [
    template('cart:<id>', { rate: 64, wait: 3, held: 9 }),
    template('order:<id>', {
      ...{ rate: 18, wait: 12, held: 240 },
      activity: activity(
        (step) => 30 + noise(step, 60),
        (step) => (noise(step * 7, 10) > 6 ? 1 : 0),
      ),
    }),
    template('payment:<provider>', { rate: 5, wait: 1, held: 1.4 * SECOND, limit: 8, holding: 5 }),
    template('price-feed', { rate: 0, wait: 0, held: 76 * HOUR, leader: 'worker-1', holding: 1 }),
    template('stock:<id>', {
      ...{ rate: 46, wait: 180, held: 110, waiting: 1 },
      activity: activity(
        (step) => 55 + noise(step, 45),
        (step) => (noise(step * 3, 10) > 2 ? 1 + noise(step, 5) / 2 : 0),
      ),
    }),
  ],
  moreTemplates: 0,
  jobs: [
    job({
      template: 'carts:expire',
      runs: holds('worker-3', [846, 824], [546, 524], [247, 225]),
      last: run('worker-3', 240, 22),
    }),
    job({
      ...{ template: 'invoices', label: 'Invoices.send', schedule: '0 2 * * * (UTC)', trouble: 'failed' },
      ...{ last: FAILED_RUN, failedRun: FAILED_RUN },
      lastSuccess: run('worker-1', 90_540, 307),
      record: { dueIn: 81_953 * SECOND, isStopped: false },
    }),
    job({
      ...{ template: 'payouts', label: 'Payouts.send', schedule: '0 6 1 * * (UTC)' },
      record: { dueIn: 15 * 24 * HOUR + 9_953 * SECOND, isStopped: false },
    }),
    job({
      ...{ template: 'settle', label: 'Settlement.run', schedule: '* * * * * (UTC)' },
      runs: Array.from({ length: 15 }, (_, minute) => ({
        ...run('worker-1', 847 - minute * 60, 1.8),
        outcome: minute === 6 ? 'failed' : 'succeeded',
      })),
      last: run('worker-1', 7, 1.8),
      lastSuccess: run('worker-1', 7, 1.8),
      record: { dueIn: 53 * SECOND, isStopped: false },
    }),
  ],
};

export const CALM: Overview = {
  ...OVERVIEW,
  longestWait: 180,
  troubled: [],
  jobs: OVERVIEW.jobs.filter(({ trouble }) => trouble === undefined),
};

export const STORE_AWAY: Overview = {
  ...OVERVIEW,
  store: { name: 'Redis', isAvailable: false, failures: 48, failingFor: 95_000 },
};

export const LOCK: LockDetails = {
  name: 'shop-production',
  store: REDIS,
  lane: stuckLane(),
  queue: [
    queued('CatalogImport.run', 'worker-1', 347),
    { ...queued('CatalogPublisher.publish', 'web-1', 326), holds: [{ key: 'catalog', waiting: 4 }] },
    queued('CatalogImport.run', 'worker-3', 301),
    queued('PriceSync.apply', 'worker-1', 235),
    queued('CatalogImport.run', 'worker-2', 157),
    queued('PriceSync.apply', 'worker-3', 79),
    queued('SupplierController.preview', 'web-2', 3),
  ],
  moreQueued: 0,
  siblings: [
    {
      key: 'import:contoso',
      holdTime: { kind: 'usual', time: 19 * SECOND },
      holds: holds(
        'worker-1',
        ...[
          [872, 856],
          [785, 767],
          [698, 675],
          [582, 564],
          [524, 508],
          [405, 388],
          [304, 282],
          [235, 217],
        ],
        ...[
          [131, 116],
          [74, 57],
        ],
      ),
    },
    {
      key: 'import:fabrikam',
      holdTime: { kind: 'usual', time: 24 * SECOND },
      holds: holds(
        'worker-2',
        ...[
          [829, 815],
          [714, 688],
          [597, 579],
          [494, 465],
          [406, 388],
          [298, 281],
          [170, 150],
          [53, 36],
        ],
      ),
    },
    {
      key: 'import:adatum',
      holdTime: { kind: 'usual', time: 20 * SECOND },
      holds: holds(
        'worker-3',
        ...[
          [895, 880],
          [789, 763],
          [700, 678],
          [629, 611],
          [541, 521],
          [427, 401],
          [313, 296],
          [243, 225],
        ],
        ...[
          [131, 113],
          [73, 46],
        ],
      ),
    },
  ],
  mayRelease: true,
};

/** The page of the job that failed last night. */
export const JOB: LockDetails = {
  ...{ ...LOCK, lane: lane({ key: 'invoices' }), queue: [], siblings: [], mayRelease: false },
  jobs: OVERVIEW.jobs.filter(({ template }) => template === 'invoices'),
};

function stuckLane(): LockRow {
  const [stuck] = OVERVIEW.troubled;
  if (stuck === undefined) throw new Error('The sample has no stuck lock');
  return stuck;
}

function lane(given: Partial<LockRow> & Pick<LockRow, 'key'>): LockRow {
  return {
    ...{ strategy: 'default', holders: [], waiting: 0, waiters: [], holds: [], rate: 0, turnedAway: 0 },
    activity: activity(
      () => 0,
      () => 0,
    ),
    ...given,
  };
}

/** @param seconds - for how long it has held the lock */
function holder(
  label: string,
  host: string,
  seconds: number,
  more: Partial<ListedHolder> = {},
): ListedHolder {
  return { label, process: { host, pid: 4711, answers: true }, held: seconds * SECOND, ...more };
}

function group(
  label: string,
  waits: readonly number[],
  turnedAway: readonly number[] = [],
  turnedAwayCount = turnedAway.length,
) {
  const inMilliseconds = (seconds: number): number => seconds * SECOND;
  return {
    ...{ label, count: waits.length, waits: waits.map(inMilliseconds) },
    ...{ turnedAway: turnedAway.map(inMilliseconds), turnedAwayCount },
  };
}

function queued(label: string, host: string, seconds: number) {
  return { label, process: { host, pid: 4711, answers: true }, waited: seconds * SECOND, holds: [] };
}

/** Holds with their start and end, in seconds before now. */
function holds(host: string, ...spans: readonly (readonly number[])[]): readonly Hold[] {
  return spans.map(([from = 0, to = 0]) => ({
    from: from * SECOND,
    to: to * SECOND,
    host,
    label: 'CatalogImport.run',
  }));
}

function job(given: Partial<JobRow> & Pick<JobRow, 'template'>): JobRow {
  return { strategy: 'default', runs: [], activity: { taken: [], waited: [] }, ...given };
}

/** A run that succeeded. Its end and length are seconds. */
function run(host: string, ago: number, took: number): Hold {
  return { from: (ago + took) * SECOND, to: ago * SECOND, host, label: 'Jobs.run', outcome: 'succeeded' };
}

function template(name: string, given: Partial<TemplateRow>): TemplateRow {
  return {
    ...{
      strategy: 'default',
      template: name,
      holding: 0,
      waiting: 0,
      rate: 0,
      wait: 0,
      held: 0,
      turnedAway: 0,
    },
    activity: activity(
      (step) => 70 + noise(step + name.length, 30),
      () => 0,
    ),
    ...given,
  };
}

function activity(taken: (step: number) => number, waited: (step: number) => number): Activity {
  const steps = Array.from({ length: 90 }, (_, step) => step);
  return { taken: steps.map(taken), waited: steps.map(waited) };
}

/** A pseudorandom number from 0 to `size`, the same in every run. */
function noise(step: number, size: number): number {
  return Math.abs((Math.sin(step * 12.9898) * 43_758.5453) % 1) * size;
}
