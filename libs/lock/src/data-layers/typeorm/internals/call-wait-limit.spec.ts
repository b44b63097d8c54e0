import { WaitLimit } from './call-wait-limit.js';

describe('the remainder of a wait', () => {
  beforeEach(() => jest.useFakeTimers());
  afterEach(() => jest.useRealTimers());

  it.each([50, 4_000])('gets one further second at most, with connectTimeout %i', (connectTimeout) => {
    const wait = new WaitLimit(5_000, connectTimeout);
    const leftAfter = (duration: number) => {
      jest.advanceTimersByTime(duration);
      wait.allowLateResponse();
      expect(wait.responseTimeout).toBeGreaterThanOrEqual(wait.leftToReachDatabase);
      return wait.leftToReachDatabase;
    };
    expect([1_000, 3_900, 500, 600].map(leftAfter)).toEqual([4_000, 1_000, 600, 0]);
  });
});
