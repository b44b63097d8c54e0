import { setImmediate as nextTurn } from 'node:timers/promises';
import { eventually } from 'test/support/eventually';
import type { EventWait } from '../../call/call-spec.js';
import { EventQueues, type Instruction } from './waiting-event-queues.js';

const BACKLOG = 2_000;
const outage = new Error('down');
const range = (from: number, to: number): number[] => Array.from({ length: to - from }, (_, at) => from + at);

describe('a backlog of events after an outage', () => {
  let lines: EventQueues;
  let woken: { key: string; order: number; instruction: Instruction }[];
  const asking = (key: string): number[] =>
    woken.filter((each) => each.key === key && each.instruction === 'ask').map(({ order }) => order);

  function park(key: string, orders: number[]): void {
    for (const order of orders) {
      const parked = lines.park({ key, order } as EventWait, Infinity) ?? Promise.resolve('ask' as const);
      void parked.then((instruction) => woken.push({ key, order, instruction }));
    }
  }

  beforeEach(() => {
    [lines, woken] = [new EventQueues(), []];
    lines.pause('a', 0, outage);
    park('a', range(0, BACKLOG));
  });
  afterEach(() => lines.interrupt(outage, () => true));

  it('lets the first holder run before all the others ask', async () => {
    lines.probed(true);
    await nextTurn();
    expect(asking('a').length).toBeGreaterThan(0);
    expect(asking('a').length).toBeLessThan(BACKLOG / 2);
  });

  it('keeps its order, also with events that come meanwhile', async () => {
    lines.probed(true);
    park('a', range(BACKLOG, BACKLOG + 10));
    await eventually('all ask', () => woken.length === BACKLOG + 10);
    expect(asking('a')).toEqual(range(0, BACKLOG + 10));
    expect(lines.park({ key: 'a', order: Infinity } as EventWait, Infinity)).toBeUndefined();
  });

  it('stops for a key that is refused again, and goes on for others', async () => {
    lines.pause('b', BACKLOG, outage);
    park('b', range(BACKLOG, 2 * BACKLOG));
    lines.probed(true);
    lines.pause('a', 0, outage);
    await eventually(
      'a probes, and b asks',
      () => woken.some((each) => each.instruction === 'probe') && asking('b').length === BACKLOG,
    );
    expect(asking('a').length).toBeLessThan(BACKLOG / 2);
    expect(woken.filter(({ instruction }) => instruction === 'probe')).toMatchObject([{ key: 'a' }]);
  });
});
