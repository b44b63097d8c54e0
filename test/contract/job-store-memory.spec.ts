import { MemoryJobStore } from '../../libs/lock/src/stores/memory/memory-job-store';
import { itKeepsJobRecords } from './job-store.cases';

describe('the records of jobs in memory', () => {
  let store: MemoryJobStore;

  beforeEach(() => (store = new MemoryJobStore()));

  itKeepsJobRecords(() => store);
});
