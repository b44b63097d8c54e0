export { clsTransactions } from '../data-layers/cls/cls-transactions.js';
export type { ClsTransactionsOptions } from '../data-layers/cls/cls-transactions.js';
