import { bigint, pgTable, text, varchar } from 'drizzle-orm/pg-core';

export const distributedLockLease = pgTable('distributed_lock_lease', {
  id: varchar('id', { length: 64 }).primaryKey(),
  name: text('name').notNull(),
  owner: varchar('owner', { length: 128 }).notNull(),
  token: bigint('token', { mode: 'number' }).notNull(),
  takenAt: bigint('taken_at', { mode: 'number' }).notNull(),
  expiresAt: bigint('expires_at', { mode: 'number' }).notNull(),
  nextOwner: varchar('next_owner', { length: 128 }).notNull().default(''),
  nextSince: bigint('next_since', { mode: 'number' }).notNull().default(0),
  nextUntil: bigint('next_until', { mode: 'number' }).notNull().default(0),
});

export const distributedLockJob = pgTable('distributed_lock_job', {
  id: varchar('id', { length: 64 }).primaryKey(),
  record: text('record').notNull(),
  expiresAt: bigint('expires_at', { mode: 'number' }).notNull(),
});
