export {
  LockDashboardModule,
  type LockDashboardOptions,
} from '../observe/dashboard/lock-dashboard.module.js';
