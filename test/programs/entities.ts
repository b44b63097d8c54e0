import { Column, Entity, JoinColumn, ManyToOne, OneToMany, PrimaryColumn, type Relation } from 'typeorm';

/** The table that the clients of `DATA_LAYERS` count in. */
@Entity({ name: 'Stock' })
export class Counter {
  @PrimaryColumn({ type: 'int' })
  id!: number;

  @Column({ type: 'int' })
  quantity!: number;
}

/** Its `save()` also inserts its lines. */
@Entity({ name: 'notes' })
export class Note {
  @PrimaryColumn({ type: 'varchar' })
  book!: string;

  @PrimaryColumn({ type: 'int' })
  id!: number;

  @OneToMany(() => Line, (line) => line.note, { cascade: true })
  lines!: Line[];
}

@Entity({ name: 'note_lines' })
export class Line {
  @PrimaryColumn({ type: 'varchar' })
  book!: string;

  @PrimaryColumn({ type: 'int' })
  id!: number;

  /** Null makes the `save()` fail half done: the note is inserted, and the database refuses the line. */
  @Column({ type: 'varchar' })
  text!: string | null;

  @ManyToOne(() => Note, (note) => note.lines)
  @JoinColumn([
    { name: 'note_book', referencedColumnName: 'book' },
    { name: 'note_id', referencedColumnName: 'id' },
  ])
  note!: Relation<Note>;
}
