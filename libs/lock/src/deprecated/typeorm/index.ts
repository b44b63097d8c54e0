import * as typeorm from 'typeorm';
import { exportOf } from '../../contracts/optional-packages.js';

export { currentEntityManager } from './managers.js';

const { Column, Entity, PrimaryColumn } = typeorm;

/** TypeORM has it since 0.3.11. Before that, the entity has no `session`. */
const VirtualColumn = (exportOf(typeorm, 'VirtualColumn') ??
  (() => () => undefined)) as typeof typeorm.VirtualColumn;

/** @deprecated A column of {@link DistributedLockEntity}. */
export type FencedBy = 'sequence' | 'lease';

/**
 * A row of the lock table, for reading. TypeORM doesn't synchronize it, because that would drop columns: the library does.
 *
 * @deprecated Remove it from `entities`, and use `LockService.inspect`.
 */
@Entity({ name: 'distributed_lock', synchronize: false })
export class DistributedLockEntity {
  @PrimaryColumn({ type: 'varchar', length: 64 })
  readonly id!: string;

  @Column({ type: 'varchar', length: 1024 })
  readonly name!: string;

  @Column({ type: 'bigint' })
  readonly token!: string;

  @Column({ name: 'fenced_by', type: 'varchar', length: 16 })
  readonly fencedBy!: FencedBy;

  @Column({ name: 'taken_at', type: 'bigint' })
  readonly takenAt!: string;

  @Column({ name: 'held_until', type: 'bigint', default: 0 })
  readonly heldUntil!: string;

  /** Always `'0'`, for no session: a lock doesn't write its session down. */
  @VirtualColumn({ type: 'varchar', query: () => "SELECT '0'" })
  readonly session!: string;
}
