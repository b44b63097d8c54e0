import type { Database } from './database';
import type { ApplicationInput } from './setups';

/** Loads only the ORM of the setup, because the startup is measured too. */
export async function openDatabase({ setup, databaseUrl }: ApplicationInput): Promise<Database> {
  if (setup.orm === 'Prisma 8') return (await import('./prisma-8-database.js')).openPrisma8(databaseUrl);
  return setup.orm === 'Prisma 7'
    ? (await import('./prisma-database.js')).openPrisma(databaseUrl)
    : (await import('./typeorm-database.js')).openTypeorm(databaseUrl);
}
