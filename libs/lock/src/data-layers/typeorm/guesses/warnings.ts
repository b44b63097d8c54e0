/** The warnings of hooks that work in TypeORM alone, and can fail in a transactional call. None of them changes a result. */

export const ROLLBACK_WITH_SHARED_DATA =
  "A query runner in a transactional call has rolled back, and shares queryRunner.data with the call's other runners. If a subscriber " +
  'collects events there, it may drop or publish the wrong ones: see docs/query-runners.md.';
