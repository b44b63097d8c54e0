export { prismaTransactions, type PrismaTransaction } from '../data-layers/prisma/prisma-transactions.js';
export type { InjectedClient, InjectedClientOptions } from '../data-layers/shared/client-options.js';
