/** The lock table as an entity of MikroORM, so that the application's migrations create the table. */
import { EntitySchema } from '@mikro-orm/core';

export const TABLE_NAME = 'distributed_lock';

/**
 * The lock table as an entity. Add it to the `entities` of MikroORM. Then the next migration creates the table, and no later one drops
 * it. Only the library reads and writes its rows.
 *
 * @publicApi
 */
export const LockTableSchema: EntitySchema = new EntitySchema<Record<string, string>>({
  name: 'DistributedLockRow',
  tableName: TABLE_NAME,
  properties: {
    id: { type: 'string', fieldName: 'id', length: 64, primary: true },
    name: { type: 'string', fieldName: 'name', length: 1024 },
    token: { type: 'bigint', fieldName: 'token' },
    fencedBy: { type: 'string', fieldName: 'fenced_by', length: 16 },
    takenAt: { type: 'bigint', fieldName: 'taken_at' },
    heldUntil: { type: 'bigint', fieldName: 'held_until', defaultRaw: '0' },
    caller: { type: 'bigint', fieldName: 'caller', defaultRaw: '0' },
  },
});
