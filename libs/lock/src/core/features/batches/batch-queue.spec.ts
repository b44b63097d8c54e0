import { ObjectId } from 'bson';
import { BatchQueue, kindOf, runsOf, type BatchCandidate } from './batch-queue.js';

const call = (since: number, length = 1): BatchCandidate => ({ since, items: Array.from({ length }) });
const times = (calls: readonly BatchCandidate[]) => calls.map(({ since }) => since);

function queueOf(waitTime: number, ...arrivals: number[]) {
  const queue = new BatchQueue(100, waitTime);
  for (const since of arrivals) queue.add(call(since));
  return queue;
}

describe('the calls of a run', () => {
  const lengths = (...lists: number[]) =>
    runsOf(
      lists.map((length) => call(0, length)),
      4,
    ).map((run) => run.map(({ items }) => items.length));

  it('fill it in order of arrival, and never overtake', () => {
    expect(lengths(1, 2, 2, 1, 1, 1)).toEqual([[1, 2], [2, 1, 1], [1]]);
  });

  it('run alone and whole with a list longer than batch', () => {
    expect(lengths(1, 9, 1)).toEqual([[1], [9], [1]]);
  });

  it('join a full run with an empty list', () => {
    expect(lengths(0, 4, 0, 1)).toEqual([[0, 4, 0], [1]]);
  });
});

describe('a refusal of the store', () => {
  it('answers the calls whose time ends with the request', () => {
    const queue = queueOf(1_000, 0, 0);
    const request = queue.request(0);
    queue.add(call(400));
    expect(request).toEqual({ at: 0, waitTime: 1_000, outlastsCalls: false });
    expect(times(queue.refused(request, 1_000, false))).toEqual([0, 0]);
  });

  it('leaves later calls their own time, in a request of full length', () => {
    const queue = queueOf(1_000, 0, 400, 700);
    queue.refused(queue.request(0), 1_000, false);
    const request = queue.request(1_000);
    expect([request, queue.deadline]).toEqual([{ at: 1_000, waitTime: 1_000, outlastsCalls: true }, 1_400]);
    expect(times(queue.expired(request, 1_400))).toEqual([400]);
  });

  it('answers overdue calls too if it comes late', () => {
    const queue = queueOf(100, 0, 50, 4_950);
    expect(times(queue.refused(queue.request(0), 5_000, true))).toEqual([0, 50]);
  });

  it('leaves a non-waiting call that came meanwhile its own try', () => {
    const queue = queueOf(0, 0, 1);
    expect(times(queue.refused(queue.request(0), 2, false))).toEqual([0]);
    expect(queue.request(2).outlastsCalls).toBe(false);
  });

  it('is asked for again at each deadline in an outage, with time to answer', () => {
    const queue = queueOf(1_000, 0, 1, 100, 900);
    queue.refused(queue.request(0), 1_000, true);
    const short = queue.request(1_000);
    expect(short).toEqual({ at: 1_000, waitTime: 250, outlastsCalls: false });
    expect(times(queue.refused(short, 1_250, true))).toEqual([1, 100]);
    expect(queue.request(1_250).waitTime).toBe(650);
  });

  it('answers calls that would wait for ever', () => {
    const queue = queueOf(Infinity, 0, 5);
    expect(times(queue.refused(queue.request(0), 9, true))).toEqual([0]);
    expect(times(queue.refused(queue.request(9), 9, true))).toEqual([5]);
  });
});

describe('the kind of a call', () => {
  const [method, self] = [{}, {}];
  const kind = (...args: unknown[]) => JSON.stringify(kindOf(method, self, ['a'], args));

  it('is the same for arguments that Object.is calls the same', () => {
    const values = [
      ...[0, -0, NaN, 1, '1', 1n, '1n', true, 'true', null, 'null', undefined, '', '\ud800', '\ud801'],
      ...[Symbol('a'), Symbol('a'), Symbol.for('a'), {}, {}, [], new Date(0), new Date(0), () => 1],
    ];
    expect(values.map((value) => kind(value))).toEqual(values.map((value) => kind(value)));
    expect(new Set(values.map((value) => kind(value))).size).toBe(values.length);
  });

  it('is the same for equal ObjectIds, but not for their text', () => {
    const id = new ObjectId();
    const hex = id.toHexString();
    expect(kind(new ObjectId(hex))).toBe(kind(id));
    class OtherId extends ObjectId {}
    const claim = () => ({ _bsontype: 'ObjectId', id: hex });
    const others = [id, hex, new ObjectId(), new OtherId(hex), claim(), claim()];
    expect(new Set(others.map((value) => kind(value))).size).toBe(others.length);
  });

  it('differs by the number and the borders of arguments', () => {
    const lists = [[], [undefined], ['a', 'b'], ['a","b'], ['a,b'], [self, 1], [1, self]];
    expect(new Set(lists.map((args) => kind(...args))).size).toBe(lists.length);
  });

  it('differs by method, object and keys', () => {
    const others = [
      kindOf({}, self, ['a'], []),
      kindOf(method, {}, ['a'], []),
      kindOf(method, self, ['b'], []),
    ];
    for (const other of others) expect(JSON.stringify(other)).not.toBe(kind());
  });
});
