/** A column of the table: a strategy, an ORM and a database. */
export interface Setup {
  /** Its name for `--strategies`. */
  readonly name: string;
  readonly title: string;
  readonly strategy: 'typeormLock' | 'redisLock';
  readonly orm: 'TypeORM' | 'Prisma 7' | 'Prisma 8';
  readonly server: 'PostgreSQL' | 'MySQL';
}

export const SETUPS: readonly Setup[] = [
  {
    name: 'typeormLock',
    title: 'typeormLock',
    strategy: 'typeormLock',
    orm: 'TypeORM',
    server: 'PostgreSQL',
  },
  { name: 'redisLock', title: 'redisLock', strategy: 'redisLock', orm: 'TypeORM', server: 'PostgreSQL' },
  { name: 'mysql', title: 'MySQL', strategy: 'typeormLock', orm: 'TypeORM', server: 'MySQL' },
  { name: 'prisma7', title: 'Prisma 7', strategy: 'redisLock', orm: 'Prisma 7', server: 'PostgreSQL' },
  { name: 'prisma8', title: 'Prisma 8', strategy: 'redisLock', orm: 'Prisma 8', server: 'PostgreSQL' },
];

/** What a process needs to start its application. */
export interface ApplicationInput {
  readonly setup: Setup;
  /** Without it, the process does the work by hand, and never loads the library. */
  readonly hasLibrary: boolean;
  readonly databaseUrl: string;
  readonly redisUrl: string;
}
