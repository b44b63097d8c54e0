import { writeSync } from 'node:fs';
import { Listr } from 'listr2';
import { checkConsumer, type Surroundings } from './check-consumer.js';
import { CONSUMERS } from './consumers.js';
import { Findings, tableOf } from './findings.js';
import { checkLibrary } from './library-checks.js';
import { checkNewApplication, NEW_APPLICATION } from './new-application.js';
import { checkOldJest, OLD_JEST } from './old-jest.js';
import { packLibrary, type PackedLibrary, removeWorkFolder, workFolder } from './packed-library.js';
import { endPrograms } from './program.js';
import { SceneServers, stopSceneServers } from './scene-servers.js';

/** The results of earlier tasks, which later ones need. */
interface Context {
  library: PackedLibrary;
  servers: SceneServers;
}

/**
 * Packs the library as it would be published, and tests it in the projects of possible users.
 *
 * Run it by `npm run check:package`. Words choose consumers by their names: `npm run check:package -- 'Nest 12'`
 */
async function main(words: readonly string[]): Promise<void> {
  const folder = workFolder();
  const findings = new Findings();
  const end = (code: number): void => {
    endPrograms();
    void stopSceneServers().finally(() => {
      removeWorkFolder(folder);
      writeSync(process.stdout.fd, '\nInterrupted.\n');
      process.exit(code);
    });
  };
  process.once('SIGINT', () => end(130));
  process.once('SIGTERM', () => end(143));
  const broken: string[] = [];
  try {
    await tasks(folder, findings, words).run();
  } catch (error) {
    broken.push(error instanceof Error ? error.message : String(error));
  } finally {
    await stopSceneServers();
    removeWorkFolder(folder);
  }
  report(findings, broken);
}

function tasks(
  folder: string,
  findings: Findings,
  words: readonly string[],
): Listr<Context, 'default', 'simple'> {
  const isChosen = (name: string): boolean => words.every((word) => name.includes(word));
  const consumers = CONSUMERS.filter(({ name }) => isChosen(name));
  return new Listr<Context>(
    [
      {
        title: 'Build and pack the library',
        task: async (context) => {
          context.library = await packLibrary(folder);
        },
      },
      { title: 'Look at the package', task: ({ library }) => checkLibrary(library, findings) },
      {
        title: 'Start Redis and PostgreSQL',
        task: async (context, task) => {
          context.servers = await SceneServers.start((line) => (task.output = line));
        },
      },
      {
        title: 'Install the package and run',
        task: (context, task) =>
          task.newListr(
            consumers.map((consumer) => ({
              title: consumer.name,
              task: async (_, subtask) => {
                const surroundings: Surroundings = { ...context, folder, findings };
                await checkConsumer(consumer, surroundings, (text) => (subtask.output = text));
                const wrong = findings.failures.filter(({ subject }) => subject.startsWith(consumer.name));
                if (wrong.length > 0) subtask.title = `${consumer.name}: ${wrong.length} FAILED`;
              },
            })),
            { concurrent: 2, rendererOptions: { collapseSubtasks: false } },
          ),
      },
      {
        title: OLD_JEST,
        enabled: isChosen(OLD_JEST),
        task: (context) => checkOldJest({ ...context, folder, findings }),
      },
      {
        title: NEW_APPLICATION,
        enabled: isChosen(NEW_APPLICATION),
        task: (context) => checkNewApplication({ ...context, folder, findings }),
      },
    ],
    { registerSignalListeners: false },
  );
}

/** @param broken - errors that ended the checks early */
function report(findings: Findings, broken: readonly string[]): void {
  print(`\n${tableOf(findings)}`);
  for (const { subject, aspect, problem } of findings.failures)
    print(`\n${subject}, ${aspect}:\n${startOf(problem)}`);
  for (const message of broken) print(`\nCould not go on:\n${message}`);
  const failed = findings.failures.length + broken.length;
  print(`\n${findings.passed} passed, ${failed} failed`);
  if (failed > 0) process.exitCode = 1;
}

/** The first lines are enough, because the same problem repeats for each format. */
function startOf(problem = ''): string {
  return problem.split('\n').slice(0, 25).join('\n');
}

function print(text: string): void {
  process.stdout.write(`${text}\n`);
}

void main(process.argv.slice(2));
