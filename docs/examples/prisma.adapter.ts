import { TransactionalAdapterPrisma } from '@nestjs-cls/transactional-adapter-prisma';
import type { PrismaClient } from './generated/prisma/client.js';
import { PrismaService } from './prisma.module.js';

export const adapter = new TransactionalAdapterPrisma<PrismaClient>({
  prismaInjectionToken: PrismaService,
  sqlFlavor: 'postgresql',
  defaultTxOptions: { timeout: 30_000 }, // milliseconds; 5 seconds by default
});
