import { MysqlLeaseTable } from '../sql/mysql-family/mysql-lease-table.js';
import { PostgresLeaseTable } from '../sql/postgres/postgres-lease-table.js';
import { lockTableIn } from '../sql/lock-table.js';
import { MARIADB } from '../sql/mariadb/mariadb.js';
import { MYSQL } from '../sql/mysql/mysql.js';
import { POSTGRES } from '../sql/postgres/postgres.js';
import { MARIADB_SCHEMA } from '../sql/mariadb/mariadb-schema.js';
import { MYSQL_SCHEMA } from '../sql/mysql/mysql-schema.js';
import { POSTGRES_SCHEMA } from '../sql/postgres/postgres-schema.js';

export const SCHEMAS = {
  postgres: { sql: POSTGRES, steps: POSTGRES_SCHEMA, Leases: PostgresLeaseTable },
  mariadb: { sql: MARIADB, steps: MARIADB_SCHEMA, Leases: MysqlLeaseTable },
  mysql: { sql: MYSQL, steps: MYSQL_SCHEMA, Leases: MysqlLeaseTable },
} as const;

/** The command `schema`, checked. */
export interface SchemaCommand {
  readonly action: 'schema';
  readonly database: keyof typeof SCHEMAS;
  readonly schema: string | undefined;
  readonly users: readonly string[];
  readonly finish: boolean;
  /** Whether it is for the table of `sqlLock()` instead of the lock table. */
  readonly leases?: boolean;
}

/** The SQL that creates or upgrades a table, as one script. */
export function schemaScript(command: SchemaCommand): string {
  const hint =
    '-- If the application logs in as another user than this script, print it with --user NAME. That adds each GRANT.\n';
  const sections = (command.leases ? leaseSections(command) : lockSections(command))
    .filter(([, statements]) => statements.length > 0)
    .map(([title, statements]) => `-- ${title}\n${statements.join('\n')}\n`);
  return [...(command.users.length === 0 ? [hint] : []), ...sections].join('\n');
}

/** Its statements have their ends. */
type Section = readonly [title: string, statements: readonly string[]];

const RIGHTS = 'The rights of the application.';

function lockSections({ database, schema, users, finish }: SchemaCommand): readonly Section[] {
  const { sql, steps } = SCHEMAS[database];
  const table = lockTableIn(sql, schema);
  const ended = (statement: string): string => steps.forConsole?.(statement) ?? `${statement};`;
  return [
    [
      'Creates the lock table of nestjs-distributed-lock, or upgrades it. Keeps all rows, and can run again.',
      [...steps.install(table), ...steps.addVersion4(table), ...steps.addVersion5(table)].map(ended),
    ],
    // Before the last step, after which running applications need them at once.
    [RIGHTS, users.flatMap((user) => steps.grant(table, user)).map(ended)],
    [
      'The last step of an upgrade. No process of an earlier release may run.',
      finish ? steps.finish(table).map(ended) : [],
    ],
  ];
}

function leaseSections({ database, schema, users }: SchemaCommand): readonly Section[] {
  const table = new SCHEMAS[database].Leases(schema);
  return [
    ['Creates the table of sqlLock(). Keeps all rows, and can run again.', [`${table.create()};`]],
    [RIGHTS, users.flatMap((user) => table.grant(user)).map((grant) => `${grant};`)],
  ];
}
