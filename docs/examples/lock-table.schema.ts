import { bigint, pgTable, varchar } from 'drizzle-orm/pg-core';

export const distributedLock = pgTable('distributed_lock', {
  id: varchar('id', { length: 64 }).primaryKey(),
  name: varchar('name', { length: 1024 }).notNull(),
  token: bigint('token', { mode: 'number' }).notNull(),
  fencedBy: varchar('fenced_by', { length: 16 }).notNull(),
  takenAt: bigint('taken_at', { mode: 'number' }).notNull(),
  heldUntil: bigint('held_until', { mode: 'number' }).notNull().default(0),
  caller: bigint('caller', { mode: 'number' }).notNull().default(0),
});
