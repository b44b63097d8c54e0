/** The README's sale with Redis, in the application that `nest new` makes with every default. That has `@nestjs/observe`. */
import assert from 'node:assert/strict';
import { readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { Client } from 'pg';
import { addTo, mergeInto } from '../docs/additions.js';
import { snippetsOf } from '../docs/page.js';
import { eventually } from '../support/eventually.js';
import { startCollector } from '../support/observe-collector.js';
import { freePort } from '../../demo/databases/free-port.js';
import type { Surroundings } from './check-consumer.js';
import { ROOT } from './packed-library.js';
import { endingOf, endPrograms, run } from './program.js';

export const NEW_APPLICATION = 'nest new, with @nestjs/observe';

const PACKAGES = ['ioredis', '@nestjs/typeorm', 'typeorm', 'pg'];

/** It ends all programs, so nothing else may run beside it. */
export async function checkNewApplication(surroundings: Surroundings): Promise<void> {
  const { findings, folder, library } = surroundings;
  if (await findings.add(NEW_APPLICATION, 'build', () => build(folder, library.tarball)))
    await findings.add(NEW_APPLICATION, 'two servers', () => sell(surroundings));
}

async function build(folder: string, tarball: string): Promise<string> {
  const [cwd, limit] = [join(folder, 'shop'), 600_000];
  const nest = join(ROOT, 'node_modules/.bin/nest');
  // The skills for coding agents are downloaded, and are no part of the application.
  await run({ file: nest, args: ['new', 'shop', '--skip-install', '--skip-skills'], cwd: folder, limit });
  // Nor is the linter, whose newest packages don't always fit each other.
  const linter = ['devDependencies.oxlint', 'devDependencies.oxlint-tsgolint'];
  await run({ file: 'npm', args: ['pkg', 'delete', ...linter], cwd, limit });
  await run({ file: 'npm', args: ['install', '--no-audit', tarball, ...PACKAGES], cwd, limit });
  addSale(join(cwd, 'src'));
  await run({ file: 'npm', args: ['run', 'build'], cwd, limit });
  return 'built';
}

function addSale(src: string): void {
  const starter = readFileSync(join(src, 'app.module.ts'), 'utf8');
  const controller = snippetsOf('docs/test-and-ship.md').filter(({ file }) => file === 'sales.controller.ts');
  // The README's last `locks.ts`, with Redis, replaces the others.
  const snippets = [...snippetsOf('README.md'), ...controller];
  for (const { file = '', code } of snippets) writeFileSync(join(src, file), code);
  const merged = mergeInto(starter, readFileSync(join(src, 'app.module.ts'), 'utf8'));
  const additions = { imports: [], controllers: ['SalesController'], providers: [] };
  const files = snippets.map(({ code }) => code);
  writeFileSync(join(src, 'app.module.ts'), addTo(merged, additions, files));
  const replace = (file: string, old: string, by: string): void => {
    const code = readFileSync(join(src, file), 'utf8');
    assert.ok(code.includes(old), `${file} lacks ${old}`);
    writeFileSync(join(src, file), code.replace(old, by));
  };
  replace('main.ts', 'process.env.PORT ?? 3000', "$&, '127.0.0.1'");
  replace('app.module.ts', "'postgres://postgres:secret@localhost:5432/shop'", 'process.env.DATABASE_URL');
  replace('locks.ts', "'redis://localhost:6379'", 'process.env.REDIS_URL');
  replace('sales.ts', 'quantity - 1 });', "$&\nif (id === 2) throw new Error('declined');");
}

async function sell({ folder, servers }: Surroundings): Promise<string> {
  const { REDIS_URL, POSTGRES_URL } = await servers.environment();
  const collector = await startCollector();
  const env = { REDIS_URL, DATABASE_URL: POSTGRES_URL, OBSERVE_ENDPOINT: collector.endpoint };
  const database = new Client(POSTGRES_URL);
  try {
    const urls = [await startServer(folder, env), await startServer(folder, env)];
    await database.connect();
    await database.query('INSERT INTO stock VALUES (1, 100), (2, 100)');
    const statuses = await Promise.all(Array.from({ length: 300 }, (_, buyer) => buy(urls[buyer % 2], 1)));
    const counts = [201, 409].map((status) => statuses.filter((each) => each === status).length);
    assert.deepEqual([counts, await buy(urls[0], 2)], [[100, 200], 500]);
    const { rows } = await database.query('SELECT quantity FROM stock ORDER BY id');
    assert.deepEqual(rows, [{ quantity: 0 }, { quantity: 100 }]);
    return '100 sold, a failed sale undone';
  } finally {
    endPrograms();
    collector.close();
    await database.end();
  }
}

async function startServer(folder: string, env: NodeJS.ProcessEnv): Promise<string> {
  const PORT = String(await freePort());
  const url = `http://127.0.0.1:${PORT}`;
  const ended = endingOf({
    file: process.execPath,
    args: ['dist/main.js'],
    cwd: join(folder, 'shop'),
    env: { ...env, PORT },
    limit: 300_000,
  });
  await Promise.race([
    ended.then(({ output }) => assert.fail(`The server has ended:\n${output}`)),
    eventually('the server answers', () =>
      fetch(url).then(
        ({ ok }) => ok,
        () => false,
      ),
    ),
  ]);
  return url;
}

/** A buyer comes again after a 423, because a busy machine serves no 300 buyers within the default `waitTime`. */
async function buy(url: string, id: number): Promise<number> {
  const { status } = await fetch(`${url}/sales/${id}`, { method: 'POST' });
  return status === 423 ? buy(url, id) : status;
}
