export { LockHealthIndicator, type LockHealthOptions } from '../observe/terminus/lock-health.indicator.js';
