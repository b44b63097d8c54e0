import { TransactionalAdapterDrizzleOrm } from '@nestjs-cls/transactional-adapter-drizzle-orm';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';

export const adapter = new TransactionalAdapterDrizzleOrm<NodePgDatabase>({
  drizzleInstanceToken: 'DRIZZLE',
  defaultTxOptions: { isolationLevel: 'read committed' }, // required with postgres.js
});
