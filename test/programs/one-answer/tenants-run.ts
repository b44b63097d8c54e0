/** Runs a program of `tenants.ts` in an application, and on the bare driver. */
import { AsyncLocalStorage } from 'node:async_hooks';
import { randomBytes } from 'node:crypto';
import { Pool, type PoolClient } from 'pg';
import type { DataSource } from 'typeorm';
import type { Rows, Servers } from '../applications';
import { asRequest, elsewhere, startApplication, textOf, type Application, type Setup } from './setups';
import { fitted, type Fitted, type Part, type Setting, type Step, type Tenancy } from './tenants';
import { RULES, rulesOf } from './tenants-model';

/** How the parts of a program begin and send. */
interface Way<Handle> {
  query(sql: string, handle: Handle): Promise<Rows>;
  /** The work sends what the part chooses, unless a hook has. */
  begin(
    part: Fitted,
    around: Handle,
    work: (handle: Handle, hasChosen: boolean) => Promise<void>,
  ): Promise<unknown>;
}

/** The tenants of the rows that each query has seen, and the step that has failed first. */
interface Log {
  readonly seen: string[];
  failure?: { readonly step: Step; readonly text: string };
}

class Thrown extends Error {}

/** What a start hook does for the running code. */
const ofHook = new AsyncLocalStorage<Pick<Fitted, 'chooses' | 'looksUp'>>();

let lastKey = 0;

/** A PostgreSQL with invoices of the tenants a and b, whose user sees none of them by itself. */
export class Invoices {
  private readonly user = `member_${randomBytes(4).toString('hex')}`;
  private readonly servers: Servers;
  private readonly pool: Pool;
  /** The log of each program on the bare driver. */
  private readonly yardsticks = new Map<string, Log>();

  constructor(
    private readonly source: DataSource,
    servers: Servers,
    private readonly tenancy: Tenancy,
  ) {
    const login = { username: this.user, password: randomBytes(8).toString('hex') };
    this.servers = { ...servers, database: Object.assign(new URL(servers.database), login).href };
    this.pool = new Pool({ connectionString: this.servers.database });
  }

  async createTables(): Promise<void> {
    const { user, tenancy } = this;
    const own = tenancy.includes('role')
      ? `current_user = '${user}_' || tenant`
      : "tenant = current_setting('app.tenant', true)";
    const bypass = tenancy.includes('bypass')
      ? "current_setting('app.bypass', true) = ANY ('{on,admin}')"
      : 'false';
    const schemaOf = (name: string) =>
      `CREATE SCHEMA ${name}; CREATE TABLE ${name}.invoice AS SELECT '${name}' AS tenant;
       GRANT USAGE ON SCHEMA ${name} TO PUBLIC; GRANT ALL ON ${name}.invoice TO PUBLIC`;
    const tenants =
      tenancy === 'a schema'
        ? `${schemaOf('a')}; ${schemaOf('b')}`
        : `INSERT INTO invoice VALUES ('a'), ('b'); ALTER TABLE invoice ENABLE ROW LEVEL SECURITY;
           CREATE POLICY own ON invoice USING (${own} OR ${bypass})`;
    await this.source.query(`DROP TABLE IF EXISTS invoice, membership; DROP SCHEMA IF EXISTS a, b CASCADE;
      CREATE TABLE invoice (tenant text); ${tenants};
      CREATE ROLE ${user}_a; CREATE ROLE ${user}_b;
      CREATE ROLE ${user} LOGIN PASSWORD '${new URL(this.servers.database).password}' IN ROLE ${user}_a, ${user}_b;
      GRANT ALL ON ALL TABLES IN SCHEMA public TO PUBLIC; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO PUBLIC;
      GRANT ALL ON ALL ROUTINES IN SCHEMA public TO PUBLIC;
      CREATE TABLE membership (); GRANT SELECT ON membership TO ${user}`);
  }

  start(setup: Setup): Promise<Application> {
    return startApplication(setup, this.servers, {
      hook: async (send) => {
        const { chooses, looksUp } = ofHook.getStore() ?? {};
        if (looksUp === true && this.tenancy === 'a role alone') await send('SELECT * FROM membership');
        if (chooses !== undefined) await send(this.sqlOf(chooses));
      },
    });
  }

  close(): Promise<void> {
    return this.pool.end();
  }

  /** Resolves to the broken promises. */
  async run(application: Application, program: Part): Promise<readonly string[]> {
    const { setup } = application;
    if (program.chooses !== undefined || setup.way !== 'with typeormLock')
      return this.check(application, program);
    // A job may be the first call of its process, so that no hook has shown a tenant yet.
    const fresh = await this.start(setup);
    return this.check(fresh, program).finally(() => fresh.close());
  }

  private async check(application: Application, given: Part): Promise<readonly string[]> {
    const program = fitted(given, application.setup);
    const { seen: right } = await this.yardstickOf(program);
    const { seen, failure } = await asRequest(application, () =>
      this.play(program, wayOf(application), undefined),
    );
    const wrong = seen.findIndex((rows, index) => rows !== right[index]);
    if (wrong >= 0)
      return [`query ${wrong + 1} sees "${seen[wrong]}", and without the library "${right[wrong]}"`];
    if (failure === undefined) return [];
    const rules = rulesOf(program, application.setup).get(failure.step) ?? [];
    return rules.some((rule) => RULES[rule].test(failure.text))
      ? []
      : [`an error without a rule, after ${seen.length} queries: ${failure.text}`];
  }

  private async yardstickOf(program: Fitted): Promise<Log> {
    const text = JSON.stringify(program, (name, value: unknown) =>
      /^(byHook|looksUp)$/.test(name) ? undefined : value,
    );
    const log = this.yardsticks.get(text) ?? (await this.play(program, bareWayOn(this.pool), undefined));
    if (log.failure !== undefined) throw new Error(log.failure.text);
    this.yardsticks.set(text, log);
    return log;
  }

  private async play<Handle>(program: Fitted, way: Way<Handle>, none: Handle): Promise<Log> {
    const log: Log = { seen: [] };
    const noted = async (step: Step, work: Promise<unknown>): Promise<void> => {
      try {
        await work;
      } catch (error) {
        if (error instanceof Thrown) return;
        log.failure ??= { step, text: textOf(error) };
        throw error;
      }
    };
    const run = async (step: Fitted['body'][number], handle: Handle): Promise<unknown> => {
      if (step.do === 'set') return way.query(this.sqlOf(step), handle);
      if (step.do === 'write') return way.query('DELETE FROM invoice WHERE false', handle);
      if (step.do === 'read') {
        const rows = await way.query('SELECT tenant FROM invoice ORDER BY 1', handle);
        return log.seen.push(rows.map((row) => row['tenant']).join(''));
      }
      return way.begin(step, handle, async (own, hasChosen) => {
        const isRunner = step.do === 'runner';
        try {
          if (step.chooses && !hasChosen) await way.query(this.sqlOf(step.chooses, isRunner), own);
          for (const each of step.body) await noted(each, run(each, own));
        } finally {
          if (isRunner) await way.query('RESET ROLE', own);
        }
        if (step.throws) throw new Thrown();
      });
    };
    await noted(program, run(program, none)).catch(() => undefined);
    return log;
  }

  private sqlOf({ name, value }: Setting, isOfSession = false): string {
    if (name === 'tenant' && this.tenancy.includes('role'))
      return `SET ${isOfSession ? '' : 'LOCAL '}ROLE ${this.user}_${value}`;
    if (this.tenancy === 'a schema') return `SET LOCAL search_path = ${value}, public`;
    return `SELECT set_config('app.${name}', '${value}', true) AS done`;
  }
}

function wayOf(application: Application): Way<unknown> {
  const { client, locks, setup } = application;
  const hasLayer = !setup.differs('has no transactional calls');
  return {
    query: (sql, handle) => client.query(sql, handle),
    async begin(part, around, work) {
      const start = async (): Promise<unknown> => {
        const own = (handle?: unknown) => work(handle, part.byHook);
        const key = `invoices:${(lastKey += 1)}`;
        if (part.do === 'runner' && client.connect !== undefined) {
          const { handle, release } = client.connect();
          return own(handle).finally(release);
        }
        if (hasLayer)
          return part.do === 'call'
            ? locks.run(key, () => own(), { transaction: true })
            : client.transaction(own);
        // Without a layer, a part that works for its caller gets that one's handle.
        const inTransaction = async () =>
          part.isHelper
            ? await bySavepoint(
                (sql) => client.query(sql, around),
                () => own(around),
              )
            : await (setup.differs('has a transaction() that joins')
                ? asRequest(application, async () => await client.transaction(own))
                : client.transaction(own));
        return part.do === 'call' ? locks.run(key, inTransaction, { transaction: false }) : inTransaction();
      };
      const chooses =
        part.chooses === undefined ? ofHook.getStore()?.chooses : part.byHook ? part.chooses : undefined;
      return ofHook.run({ chooses, looksUp: part.looksUp }, start);
    },
  };
}

/** Each part has a connection of its own, unless it works for its caller. */
function bareWayOn(pool: Pool): Way<PoolClient | undefined> {
  const query = async (sql: string, connection?: PoolClient) =>
    (await (connection ?? pool).query<Rows[number]>(sql)).rows;
  return {
    query,
    async begin(part, around, work) {
      if (part.isHelper)
        return bySavepoint(
          (sql) => query(sql, around),
          () => work(around, false),
        );
      const connection = await elsewhere(() => pool.connect());
      try {
        if (part.do !== 'runner') await connection.query('BEGIN');
        return await work(connection, false);
      } finally {
        if (part.do !== 'runner') await connection.query('ROLLBACK');
        connection.release();
      }
    },
  };
}

async function bySavepoint(
  send: (sql: string) => Promise<unknown>,
  work: () => Promise<void>,
): Promise<void> {
  await send('SAVEPOINT helper');
  try {
    await work();
  } catch (error) {
    await send('ROLLBACK TO SAVEPOINT helper');
    throw error;
  } finally {
    await send('RELEASE SAVEPOINT helper');
  }
}
