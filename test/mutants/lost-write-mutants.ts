import type { Mutant } from './mutants';

/** Makes a data layer lose a write, or keep a failed one, without an error. */
function mutant(
  name: string,
  [file, find, replace]: readonly [string, string, string],
  [spec, within]: readonly [string, string],
  title: string,
): Mutant {
  return {
    name: `lost write: ${name}`,
    edits: [{ file: `libs/lock/src/${file}.ts`, find, replace }],
    caughtBy: { file: `test/${spec}.guard.spec.ts`, within, title, because: /equality/ },
  };
}

const TYPEORM = ['typeorm/ordinary-programs', 'MariaDB'] as const;
const GUARDED = 'transactions/guarded-writes';
const BATCHES = ['orms/prisma-batches', 'the injected client'] as const;

export const LOST_WRITE_MUTANTS: readonly Mutant[] = [
  mutant(
    'takes the snapshot before the wait for a row',
    ['sql/mariadb/mariadb-dialect', "isAdopted ? 'adopted' : 'join'", "'join'"],
    ['programs/programs-keyless', 'MariaDB'],
    'lose no update, and lock no gaps before a first read, with no hooks',
  ),
  mutant(
    "overlooks a read on the driver's connection",
    ['data-layers/typeorm/drivers/mysql2-read-counter', 'reads.selects += 1', 'void reads'],
    ['programs/programs-keyless', 'MariaDB'],
    'lose no update, and lock no gaps before a first read, with no hooks',
  ),
  mutant(
    "overlooks a trigger's snapshot",
    ['data-layers/typeorm/drivers/mysql2-read-counter', 'reads.possible += 1;', ''],
    ['programs/programs-keyless', 'MariaDB'],
    'lose no update, and lock no gaps before a first read, with no hooks',
  ),
  mutant(
    'lets Sequelize repeat a query after a deadlock',
    [
      'data-layers/sequelize/sequelize-layer',
      'const requested = { ...options };',
      'const requested = { ...options, completesTransaction: true };',
    ],
    ['orms/sequelize-options', 'MariaDB with retry, without a lock'],
    'stores no credit that meets a deadlock during its work',
  ),
  mutant(
    "runs an entity's getter",
    [
      'data-layers/typeorm/runners/savepoint-entity-manager',
      'Reflect.get : ownValue',
      'Reflect.get : Reflect.get',
    ],
    TYPEORM,
    'keeps the column of a lazy relation named manager',
  ),
  mutant(
    'keeps a failed start open',
    [
      'data-layers/typeorm/joining/application-link',
      'if (this.runner.isTransactionActive) throw error;',
      'throw error;',
    ],
    TYPEORM,
    "undoes a runner's next transaction after its start hook has thrown",
  ),
  mutant(
    'guards no write in a transaction that began unseen',
    ['transactions/guards/early-release', 'call === undefined ||', 'true ||'],
    [GUARDED, 'PostgreSQL in a transaction that began unseen, with a plain lock'],
    'is refused, because the lock would end before the commit',
  ),
  mutant(
    'guards no commit after a refusal that is caught',
    ['transactions/state/transaction-level', 'this.effective.deferredError ??= refusal;', ''],
    [GUARDED, 'PostgreSQL in a transaction that began unseen, with a plain lock'],
    'fails that transaction, although the refusal is caught',
  ),
  mutant(
    'guards no read from an old snapshot of PostgreSQL',
    ['transactions/guards/stale-snapshot', 'MAY_READ_ROWS.test(sql) &&', 'false &&'],
    [GUARDED, 'PostgreSQL that builds on a snapshot from before the lock'],
    'is refused at its read, with a plain lock',
  ),
  mutant(
    'guards no read through a stored function',
    ['transactions/guards/stale-snapshot', 'await ask(ASK_ROUTINES)', '[] as Rows'],
    [GUARDED, 'MariaDB that builds on a snapshot from before the lock'],
    'is refused at its read, with a plain lock',
  ),
  mutant(
    'guards no first write under a lost lock',
    ['transactions/guards/lost-lock', 'lost === undefined ||', 'true ||'],
    [GUARDED, 'PostgreSQL of a call without a transaction that has lost its lock'],
    'is refused if it is its first',
  ),
  mutant(
    'guards a second write under a lost lock, too',
    ['transactions/guards/write-tracker', 'if (!isRefused)', 'if (false)'],
    [GUARDED, 'PostgreSQL of a call without a transaction that has lost its lock'],
    'is stored after an earlier write',
  ),
  mutant(
    'takes a failed write for the first',
    ['transactions/guards/write-tracker', 'if (!isRefused)', 'if (true)'],
    ['orms/watched-clients', 'PostgreSQL of Knex under a lock that is lost'],
    'refuses a write that follows a failed one',
  ),
  mutant(
    'takes a call that was rolled back for the first write',
    ['transactions/guards/write-tracker', 'transaction.isCommitted ||', 'true ||'],
    [GUARDED, 'PostgreSQL of a call without a transaction that has lost its lock'],
    'is refused if it follows a transactional call that was rolled back',
  ),
  mutant(
    "hides TypeORM's rollback",
    ['data-layers/typeorm/joining/application-link', 'this.joinedFailures?.refuseCommit()', 'void 0'],
    ['transactions/joined-failures', 'with TypeORM'],
    'rejects each rollback with the locked method and the cure',
  ),
  mutant(
    "hides a data layer's rollback",
    ['transactions/layers/layer-link', ' && this.joinedFailures?.mayLoseWrites !== true', ''],
    ['transactions/joined-failures', 'with Sequelize'],
    'rejects each rollback with the locked method and the cure',
  ),
  mutant(
    "repeats a query's answer after its rollback",
    ['data-layers/prisma/lazy-query-reruns', '|| this.last.level?.isUndone === true ', ''],
    BATCHES,
    'stores the same queries when the whole call is retried',
  ),
  mutant(
    "reads a batch's array late",
    ['data-layers/prisma/prisma-layer', '[...batch.promises]', 'batch.promises'],
    BATCHES,
    'stores a batch whose array is emptied at once',
  ),
];
