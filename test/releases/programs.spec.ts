import { join } from 'node:path';
import ts from 'typescript';
import { ROOT } from '../package/packed-library';
import { compiledWorker } from '../support/compiled-worker';
import { compilerHost } from '../support/compiler';
import { startRedis } from '../support/servers/redis-server';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { startTlsRedis, type TlsRedisServer } from '../support/servers/tls-redis';
import { describeOnSql } from '../support/sql-locks';
import type { Program } from './scene';
import { RELEASES, SUPPORT } from './stored-data';

const command = [compiledWorker(join(ROOT, 'libs/lock/src/cli/main.ts'))];
const programOf = (release: string) => jest.requireActual<Program>(`./${release}/program`);

it('compiles the program of each release', () => {
  const files = RELEASES.map((release) => join(__dirname, release, 'program.ts'));
  const { options } = ts.parseJsonConfigFileContent(
    ts.readConfigFile(join(ROOT, 'tsconfig.json'), ts.sys.readFile).config,
    ts.sys,
    ROOT,
  );
  const program = ts.createProgram(files, options, compilerHost(options));
  const problems = files.flatMap((file) => program.getSemanticDiagnostics(program.getSourceFile(file)));
  expect(problems.map(({ messageText }) => ts.flattenDiagnosticMessageText(messageText, '\n'))).toEqual([]);
}, 300_000);

describe.each(RELEASES)('the program of %s', (release) => {
  const servers: SharedServer[] = [];
  let tlsRedis: TlsRedisServer;

  beforeAll(async () => {
    for (const start of [sharedPostgres, startRedis, startRedis, startRedis]) servers.push(await start());
    tlsRedis = await startTlsRedis();
  });
  afterAll(() => Promise.all([...servers, tlsRedis].map(async (server) => server?.stop())));

  it.each(Object.entries(programOf(release).SCENES))('%s', (_title, play) => {
    const [postgres, ...redis] = servers.map(({ url }) => url);
    return play({ postgres, redis, tlsRedis, command });
  });
});

describeOnSql('the programs', (scene) => {
  for (const release of RELEASES.filter((each) => SUPPORT[each].databases.includes(scene.id))) {
    for (const [title, play] of Object.entries(programOf(release).DATABASE_SCENES ?? {}))
      it(`${release} ${title}`, () => play({ type: scene.id, url: scene.url, command }));
  }
});
