import { PoolReserve } from './pool-reserve.js';
import { WaitLimit } from '../internals/call-wait-limit.js';

describe('the reserve of a pool', () => {
  let reserve: PoolReserve;
  let wait: WaitLimit;
  const freePlaces = () => [1, 2, 3].filter(() => reserve.tryEnter()).length;

  beforeEach(() => {
    jest.useFakeTimers();
    [reserve, wait] = [new PoolReserve(() => 3), new WaitLimit(30_000)];
    expect(freePlaces()).toBe(2);
  });
  afterEach(() => jest.useRealTimers());

  it('gives no place to an aborted waiter', async () => {
    const entering = reserve.enter(wait, Infinity);
    wait.abort(new Error('enough'));
    await expect(entering).rejects.toThrow('enough');
    reserve.leave();
    expect(freePlaces()).toBe(1);
  });

  it('takes back a place that comes with the abort', async () => {
    const entering = reserve.enter(wait, Infinity);
    wait.abort(new Error('enough'));
    reserve.leave();
    await expect(entering).rejects.toThrow('enough');
    expect(freePlaces()).toBe(1);
  });

  it('leaves a call all of its wait time', async () => {
    const entering = reserve.enter(wait, Infinity);
    await jest.advanceTimersByTimeAsync(3_000);
    reserve.leave();
    await entering;
    expect(wait.left).toBe(30_000);
  });
});
