import { join } from 'node:path';
import { ROOT } from '../package/packed-library';
import { run } from '../package/program';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';

const servers: SharedServer[] = [];

afterAll(() => Promise.all(servers.map((server) => server.stop())));

/** The functions of `deprecated/` that a program of `deprecated-code.programs.ts` calls. */
async function calledBy(program: string): Promise<unknown> {
  const worker = join(__dirname, 'deprecated-code.worker.ts');
  const args = ['--import', 'tsx', worker, program, ...servers.map(({ url }) => url)];
  const printed = await run({ file: process.execPath, args, cwd: ROOT, limit: 100_000 });
  // The log lines of `createLocks` may come first.
  return JSON.parse(printed.slice(printed.lastIndexOf('\n') + 1));
}

it("calls no function of deprecated/ in a program with today's names", async () => {
  for (const start of [sharedPostgres, startRedis, startRedis, startRedis]) servers.push(await start());
  expect(await calledBy("today's names")).toEqual([]);
});

it('calls deprecated/ in a program with an old option', async () => {
  expect(await calledBy('an old option')).toContain('oldMemoryLock');
});
