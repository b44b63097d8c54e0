import { Column, Entity, PrimaryGeneratedColumn } from 'typeorm';

@Entity()
export class Purchase {
  @PrimaryGeneratedColumn()
  id!: number;

  @Column({ type: 'varchar', length: 100, unique: true })
  requestId!: string;

  @Column({ type: 'integer' })
  stockId!: number;

  @Column({ type: 'integer' })
  quantity!: number;
}
