import type { JobRecord } from '../../contracts/job-record.js';
import { LockConfigurationError, LockUnavailableError } from '../../contracts/lock-error.js';
import { JobRecordReader } from './job-record-reader.js';

const RECORDS = [{ key: 'settle' } as JobRecord];

let now = 0;
beforeEach(() => jest.spyOn(performance, 'now').mockImplementation(() => now));
afterEach(() => jest.restoreAllMocks());

it('shares one read between all viewers for three seconds', async () => {
  const list = jest.fn(() => Promise.resolve(RECORDS));
  const reader = new JobRecordReader('Redis', list);
  expect(await Promise.all([reader.read(), reader.read()])).toMatchObject([
    { records: RECORDS },
    { records: RECORDS },
  ]);
  now += 2_900;
  await reader.read();
  expect(list).toHaveBeenCalledTimes(1);
  now += 100;
  await reader.read();
  expect(list).toHaveBeenCalledTimes(2);
});

it('keeps the last records, and sends no second read, while the store is silent', async () => {
  const list = jest
    .fn(() => new Promise<readonly JobRecord[]>(() => undefined))
    .mockResolvedValueOnce(RECORDS);
  const reader = new JobRecordReader('Redis', list);
  await reader.read();
  for (const minutes of [1, 2]) {
    now += 60_000;
    const limitation = `Redis has not sent the records of jobs. The records shown were read ${minutes} min ago.`;
    expect(await reader.read()).toMatchObject({ records: RECORDS, limitation });
  }
  expect(list).toHaveBeenCalledTimes(2);
});

it.each([LockUnavailableError, LockConfigurationError])(
  'says that jobs are missing, without the message of %p',
  async (Failure) => {
    const { limitation } = await new JobRecordReader('Redis', () =>
      Promise.reject(new Failure('user ann')),
    ).read();
    expect(limitation).toContain('Jobs may be missing here.');
    expect(limitation).not.toContain('ann');
  },
);
