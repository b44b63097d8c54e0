/** Each program runs twice: on the bare client, and in an application that has imported `LockModule`. None takes a lock. */
import * as fc from 'fast-check';
import { dealtTo } from '../support/servers/twins';
import { SqlRecorder } from '../support/sql-recorder';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { allSetupsOn } from './applications';
import { endOnFailure, numRuns, seed } from './generated-programs';
import { openClient, type Client, type Nesting } from './lockless/clients';
import { KNOWN_PROGRAMS, programsOf, type Body } from './lockless/program';
import { FIRST_ROW, ProgramRun } from './lockless/program-run';

/** What clients send on a new connection. */
const GREETING = /^\s*(?:select version|select b\.oid|SET NAMES|SET character_set|SELECT @@)/i;

describeOnDatabases('generated programs without locks', (bench, isPostgres, _isMysql, database) => {
  // Without nested transactions in its adapter, the host would begin a second transaction, and warn.
  const names = [...new Set(allSetupsOn(isPostgres).map(({ client }) => client))].filter(
    (name) => name !== 'Kysely',
  );

  beforeAll(() =>
    bench.dataSource.query('CREATE TABLE notes (book varchar(8), id varchar(80), PRIMARY KEY (book, id))'),
  );

  describe.each(dealtTo(database, names))('with %s', (name) => {
    const sent: string[] = [];
    let recorder: SqlRecorder;
    let bare: Client;
    let beside: Client;

    beforeAll(async () => {
      recorder = await SqlRecorder.open(bench.server.url, ({ sql }) => sent.push(sql));
      [bare, beside] = [
        await openClient(name, recorder.url, false),
        await openClient(name, recorder.url, true),
      ];
    });

    afterAll(async () => {
      await Promise.all([bare.close(), beside.close()]);
      await recorder.close();
    });

    async function observe(client: Client, program: Body, nesting: Nesting) {
      await bench.dataSource.query('DELETE FROM notes');
      await bench.dataSource.query(FIRST_ROW);
      sent.length = 0;
      const run = new ProgramRun(client, nesting);
      await run.run(program);
      // Some clients name their savepoints at random, or count them per process.
      const sql = sent
        .filter((each) => !GREETING.test(each))
        .map((each) => each.replace(/trx\d+|savepoint_\w+|lock_nested_\d+|[\da-f-]{36}-sp-\d+/, 'name'));
      await client.reset?.();
      const stored = await bench.dataSource.query<{ id: string }[]>(
        "SELECT id FROM notes WHERE id <> 'first'",
      );
      const rows = stored.map(({ id }) => id).sort();
      return { rows, errors: run.errors, sql, isRight: run.isRight(rows) };
    }

    const check = (isParallel: boolean, compare: (program: Body, nesting: Nesting) => Promise<void>) => {
      const nestings: Nesting[] = ['client', 'host'];
      const known = isParallel ? [] : KNOWN_PROGRAMS;
      const examples = known.flatMap((program) =>
        nestings.map((nesting): [Body, Nesting] => [program, nesting]),
      );
      return fc.assert(fc.property(programsOf(isParallel), fc.constantFrom(...nestings), compare), {
        numRuns: numRuns + examples.length,
        examples,
        seed: seed * 100 + names.indexOf(name) * 2 + Number(isPostgres),
        timeout: 90_000,
        includeErrorInReport: true,
        endOnFailure,
      });
    };

    it(
      'send the same SQL, and get the same rows and errors, if they await each step',
      () =>
        check(false, async (...run) => {
          const [seen, expected] = [await observe(beside, ...run), await observe(bare, ...run)];
          // Bare Sequelize gives savepoints the same name, and then rolls back to the wrong one.
          if (name !== 'Sequelize' || expected.isRight) expect(seen).toEqual(expected);
        }),
      120_000 + numRuns * 1_000,
    );

    it(
      'get the same rows and errors in parallel steps, where the bare client is right',
      () =>
        check(true, async (program, nesting) => {
          const { rows, errors, isRight } = await observe(bare, program, nesting);
          const seen = await observe(beside, program, nesting);
          if (isRight) expect([seen.rows, seen.errors]).toEqual([rows, errors]);
          // Prisma 8 rejects work on a `tx` whose savepoint is open, and the library leaves it at that.
          if (name === 'injected Prisma 8' && !seen.isRight) expect(seen.rows).toEqual(rows);
          // A write that is not awaited may come after its rollback. All other programs are right beside the library.
          else if (!JSON.stringify(program).includes('burst')) expect(seen).toMatchObject({ isRight: true });
        }),
      120_000 + numRuns * 1_000,
    );
  });
});
