/** The guesses of the library may cost time or cause a refusal, never data. So here they are as bad as they can be. */
import { describePrograms } from './generated-programs';

jest.mock('../../libs/lock/src/sql/sql-text-analysis', () => ({
  ...jest.requireActual<object>('../../libs/lock/src/sql/sql-text-analysis'),
  tableWrittenBy: () => undefined,
}));

jest.mock('../../libs/lock/src/transactions/state/interleave-delays', () => ({
  POLL_INTERVAL_MS: 0,
  MANUAL_INTERLEAVE_DELAY_MS: 0,
  QUERY_INTERLEAVE_DELAY_MS: 0,
  SAVEPOINT_INTERLEAVE_DELAY_MS: 0,
}));

describePrograms('generated programs, with no table recognised and no idle time,', true);
