export { sqlLock, type SqlLockOptions } from '../stores/sql/sql-lock.js';
