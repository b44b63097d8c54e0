import {
  AfterInsert,
  BeforeInsert,
  Column,
  Entity,
  JoinColumn,
  ManyToOne,
  OneToMany,
  PrimaryColumn,
  type Relation,
} from 'typeorm';

/** The table that the clients of `DATA_LAYERS` count in. */
@Entity({ name: 'Stock' })
export class Counter {
  @PrimaryColumn({ type: 'int' })
  id!: number;

  @Column({ type: 'int' })
  quantity!: number;
}

/** A row that can get its id in a listener. Then `save()` knows that it is new, and doesn't look for it first. */
abstract class Row {
  @PrimaryColumn({ type: 'varchar' })
  book!: string;

  @PrimaryColumn({ type: 'int' })
  id!: number;

  lateId?: number;

  @BeforeInsert()
  takeId(): void {
    this.id = this.lateId ?? this.id;
  }
}

/** Its `save()` also inserts its lines. */
@Entity({ name: 'notes' })
export class Note extends Row {
  @OneToMany(() => Line, (line) => line.note, { cascade: true })
  lines!: Line[];
}

/** The text of a line whose listener throws after the INSERT. Unlike a failed query, that leaves PostgreSQL's transaction usable. */
const REFUSED = 'refused';

@Entity({ name: 'note_lines' })
export class Line extends Row {
  /** Null makes the `save()` fail half done: the note is inserted, and the database refuses the line. */
  @Column({ type: 'varchar' })
  text!: string | null;

  @ManyToOne(() => Note, (note) => note.lines)
  @JoinColumn([
    { name: 'note_book', referencedColumnName: 'book' },
    { name: 'note_id', referencedColumnName: 'id' },
  ])
  note!: Relation<Note>;

  @AfterInsert()
  check(): void {
    if (this.text === REFUSED) throw new Error('The line is refused.');
  }
}

/**
 * A note with one line, whose `save()` reads nothing. In an old snapshot of MariaDB or MySQL, a read would lock the gap of the missing
 * row, and so block the writes on the program's other connections.
 */
export function newNote(book: string, id: number, lineId: number, fails: boolean): Note {
  const line = Object.assign(new Line(), { book, lateId: lineId, text: fails ? REFUSED : '' });
  return Object.assign(new Note(), { book, lateId: id, lines: [line] });
}
