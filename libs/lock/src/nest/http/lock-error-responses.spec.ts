import { LockLostError } from '../../contracts/lock-error.js';
import { errorResponseOf } from './lock-error-responses.js';

it.each([
  [true, 'The lock was lost, and its transaction was rolled back.'],
  [false, 'The lock was lost, and the work may be done. Check before you try again.'],
])('says what became of a lost call’s work (rolled back: %s)', (isRolledBack, message) => {
  const error = new LockLostError('it expired', { key: 'stock:1', isRolledBack });
  expect(errorResponseOf(error, {})).toMatchObject({ status: 409, message });
});
