import { LockError } from 'nestjs-distributed-lock';
import type { DataSource } from 'typeorm';
import { type SentStatement, SqlRecorder } from '../support/sql-recorder';
import { type Application, type Servers, type Setup, startApplication } from './applications';
import { Counter } from './entities';
import { firstCalls, type Scenario, scenariosOf, type Stage, Thrown } from './scenarios';

/** So long that no renewal is due. They all differ, so that a recording shows which one a statement has. */
const LIMITS = {
  lock: { waitTime: 600_000, ttl: 3_600_000 },
  transaction: { waitTime: 300_000, ttl: 7_200_000 },
};

/**
 * Two kinds of timers have no option. The library asks about a statement or stops waiting for it after 2 seconds, and purges
 * the lock table a minute after its start. A scenario that may have met one is repeated in a new application.
 */
const MAX_SCENARIO_MS = 1_500;
const MAX_APPLICATION_MS = 50_000;
const MAX_ATTEMPTS = 10;

/** No scenario needs more connections at once. */
const CONNECTIONS = 2;

/** A statement, or a line about the scenario's code. */
type Entry = SentStatement | string;

/**
 * Runs all scenarios of a setup, and resolves to a text for each.
 *
 * @param direct - reaches the database without being recorded
 */
export async function record(setup: Setup, servers: Servers, direct: DataSource): Promise<string[]> {
  const entries: Entry[] = [];
  const recorder = await SqlRecorder.open(servers.database, (statement) => entries.push(statement));
  const texts: string[] = [];
  let running: { readonly app: Application; readonly startedAt: number } | undefined;
  try {
    for (const [title, scenario] of Object.entries(scenariosOf(setup))) {
      for (let attempt = 1; ; attempt += 1) {
        if (running === undefined) {
          await emptyTables(direct);
          running = {
            startedAt: performance.now(),
            app: await start(setup, { ...servers, database: recorder.url }),
          };
          await openConnections(running.app);
          if (scenario !== firstCalls) await play(firstCalls, running.app, direct, []);
          entries.length = 0;
        }
        await emptyTables(direct);
        const begunAt = performance.now();
        await play(scenario, running.app, direct, entries);
        const now = performance.now();
        const isInTime = now - begunAt < MAX_SCENARIO_MS && now - running.startedAt < MAX_APPLICATION_MS;
        entries.push(await storedRows(direct));
        if (isInTime || attempt === MAX_ATTEMPTS) break;
        await running.app.close();
        running = undefined;
      }
      texts.push(`## ${title}\n${textOf(entries.splice(0))}\n`);
    }
    return texts;
  } finally {
    await running?.app.close();
    await recorder.close();
  }
}

function start(setup: Setup, servers: Servers): Promise<Application> {
  const database = new URL(servers.database);
  // This pool opens its connections in the background, and lends them in turn.
  if (setup.client === 'Prisma' && !database.protocol.startsWith('postgres'))
    database.searchParams.set('connectionLimit', String(CONNECTIONS));
  return startApplication(setup, { ...servers, database: database.href }, LIMITS);
}

/** Some clients send statements of their own on a new connection. */
async function openConnections(app: Application): Promise<void> {
  const waiting: (() => void)[] = [];
  const meet = () =>
    new Promise<void>((resolve) => {
      if (waiting.push(resolve) === CONNECTIONS) for (const goOn of waiting) goOn();
    });
  await Promise.all(Array.from({ length: CONNECTIONS }, () => app.transaction(meet)));
}

async function emptyTables(direct: DataSource): Promise<void> {
  await direct.transaction(async (manager) => {
    for (const table of ['distributed_lock', 'notes', 'note_lines'])
      await manager.query(`DELETE FROM ${table}`);
    await manager.upsert(Counter, { id: 1, quantity: 0 }, ['id']);
  });
}

async function storedRows(direct: DataSource): Promise<string> {
  const { quantity } = await direct.manager.findOneByOrFail(Counter, { id: 1 });
  const rows = await direct.query<{ id: number }[]>(
    'SELECT id FROM notes UNION ALL SELECT id FROM note_lines ORDER BY id',
  );
  return `stored: quantity ${quantity}, notes and lines [${rows.map(({ id }) => id).join(', ')}]`;
}

async function play(
  scenario: Scenario,
  app: Application,
  direct: DataSource,
  entries: Entry[],
): Promise<void> {
  const stage: Stage = {
    app,
    locked: (keys, work) => app.locks.run(keys, work, { transaction: true }),
    write: (id, manager) => app.query(`INSERT INTO notes VALUES ('b', ${id})`, manager),
    elsewhere: (sql) => direct.query(sql),
    attempt: async (what, work) => {
      entries.push(`${what} ${await work.then(() => 'resolves', rejection)}`);
    },
  };
  await stage.attempt('the scenario', scenario(stage));
}

/** Without messages, because those of a database depend on its version and language. */
function rejection(error: unknown): string {
  if (error instanceof Thrown) return 'rejects with its own error';
  if (error instanceof LockError) return `rejects with ${error.name} (${error.code})`;
  return `rejects with ${(error as Error).constructor.name}`;
}

/** One line per entry. A statement begins with the number of its connection. */
function textOf(entries: readonly Entry[]): string {
  const [connectionOf, sessionOf, tokenOf, callerOf] = [numbering(), numbering(), numbering(), numbering()];
  // Knex counts its savepoints per process, and Prisma's adapter names them at random.
  const savepointOf = numbering();
  const numberOf = (digits: string): string => {
    const number = Number(digits);
    // The tokens of Redis are its clock in microseconds.
    if (Math.abs(number / 1_000 - Date.now()) < 86_400_000) return `<token ${tokenOf(digits)}>`;
    // A call with `holdAtLeast` names itself by a random number.
    if (number > 2 ** 32) return `<caller ${callerOf(digits)}>`;
    return waitOf(number) ?? digits;
  };
  const lineOf = ({ connection, sql, parameters }: SentStatement): string => {
    const text = parameters.length === 0 ? sql : `${sql} -- ${JSON.stringify(parameters)}`;
    const stable = text
      .replace(/\s+/g, ' ')
      .trim()
      .replace(/\btrx\d+|\bsavepoint_[\da-f_]{36}/, (name) => `<savepoint ${savepointOf(name)}>`)
      .replace(/(?<=(?:\/\*|distributed_lock) session )\d+/g, (id) => `<id ${sessionOf(id)}>`)
      .replace(/\b\d+(?:\.\d+)?\b/g, numberOf);
    return `${connectionOf(connection)}: ${stable}`;
  };
  return entries.map((entry) => (typeof entry === 'string' ? `=> ${entry}` : lineOf(entry))).join('\n');
}

/** The name of what is left of a `waitTime`. Limits in whole seconds are rounded up, and have a margin. */
function waitOf(number: number): string | undefined {
  for (const [owner, { waitTime }] of Object.entries(LIMITS)) {
    const isNear = (milliseconds: number) =>
      milliseconds > waitTime - 60_000 && milliseconds <= waitTime + 2_000;
    if (isNear(number)) return `<${owner} wait ms>`;
    if (isNear(number * 1_000)) return `<${owner} wait s>`;
  }
  return undefined;
}

/** Gives each value a number, in the order in which they first come. */
function numbering(): (value: unknown) => number {
  const seen: unknown[] = [];
  return (value) => seen.indexOf(value) + 1 || seen.push(value);
}
