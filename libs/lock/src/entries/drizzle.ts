export { drizzleTransactions, type DrizzleTransaction } from '../data-layers/drizzle/drizzle-transactions.js';
export type { InjectedClient, InjectedClientOptions } from '../data-layers/shared/client-options.js';
