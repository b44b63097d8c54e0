/** How a generated program spells its reads and writes. The library recognises tables only in the first spelling. */
export const SPELLINGS = ['plain', 'odd names', 'functions'] as const;

export type Spelling = (typeof SPELLINGS)[number];

/** The entry that each `duplicate` collides with. It is the first of its index, so a lock on the gap before it blocks no write. */
export const TAKEN_ENTRY = ['', 0, 0] as const;

export interface Statements {
  readonly isPostgres: boolean;
  readonly entries: string;
  readonly notes: string;
  addEntry(book: string, id: number, number: number): string;
  addNote(book: string, id: number): string;
}

export function statementsOf(spelling: Spelling, isPostgres: boolean): Statements {
  const quote = (name: string) => (isPostgres ? `"${name}"` : `\`${name}\``);
  const [entries, notes] =
    spelling === 'odd names' ? [quote('재고'), quote('order-items')] : ['entries', 'notes'];
  if (spelling === 'functions') {
    return {
      isPostgres,
      entries,
      notes,
      addEntry: (book, id, number) =>
        `SELECT add_entry('${book}', ${id}, ${number}) AS ok FROM (SELECT 1) one`,
      addNote: (book, id) => `SELECT 1 AS one, add_note('${book}', ${id}) AS ok`,
    };
  }
  return {
    isPostgres,
    entries,
    notes,
    addEntry: (book, id, number) => `INSERT INTO ${entries} VALUES ('${book}', ${id}, ${number})`,
    addNote: (book, id) => `INSERT INTO ${notes} VALUES ('${book}', ${id})`,
  };
}

/** The tables and functions of the other spellings. They follow `CREATE_ENTRIES`. */
export function createSpellings(isPostgres: boolean): readonly string[] {
  const odd = statementsOf('odd names', isPostgres);
  const copy = (name: string, of: string) =>
    `CREATE TABLE ${name} ${isPostgres ? `(LIKE ${of} INCLUDING ALL)` : `LIKE ${of}`}`;
  const writing = (head: string, insert: string) =>
    isPostgres
      ? `CREATE FUNCTION ${head} RETURNS int LANGUAGE sql AS $$ ${insert}; SELECT 1 $$`
      : `CREATE FUNCTION ${head} RETURNS int DETERMINISTIC BEGIN ${insert}; RETURN 1; END`;
  return [
    copy(odd.entries, 'entries'),
    copy(odd.notes, 'notes'),
    writing('add_entry(b varchar(80), i int, n int)', 'INSERT INTO entries VALUES (b, i, n)'),
    writing('add_note(b varchar(80), i int)', 'INSERT INTO notes VALUES (b, i)'),
  ];
}
