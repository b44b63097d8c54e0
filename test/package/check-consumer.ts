import { join } from 'node:path';
import { BUNDLERS, bundle, trace } from './bundles.js';
import { commandExplains, commandWorks } from './command-check.js';
import { ConsumerProject } from './consumer-project.js';
import type { Consumer, Format } from './consumers.js';
import type { Findings } from './findings.js';
import { commitLibrary, type PackedLibrary } from './packed-library.js';
import type { SceneServers } from './scene-servers.js';

/** What the checks of all consumers share. */
export interface Surroundings {
  readonly folder: string;
  readonly library: PackedLibrary;
  readonly servers: SceneServers;
  readonly findings: Findings;
}

/**
 * Installs, compiles and runs one consumer's project, in each of its formats.
 *
 * @param say - gets a line for each check
 */
export async function checkConsumer(
  consumer: Consumer,
  surroundings: Surroundings,
  say: (text: string) => void,
): Promise<void> {
  const { folder, library, findings } = surroundings;
  const project = new ConsumerProject(consumer, join(folder, consumer.name.replace(/\W+/g, '-')));
  say('install');
  const source = consumer.fromGit ? await commitLibrary(folder) : `file:${library.tarball}`;
  let version = '';
  await findings.add(consumer.name, 'installed', async () => (version = await project.install(source)));
  if (version === '') return;
  await findings.add(consumer.name, 'manual', () => Promise.resolve(project.checkManual()));
  for (const format of consumer.formats) {
    await new FormatCheck(project, format, surroundings, say).run();
  }
  const { name, specs, dependencies } = consumer;
  say('npx nestjs-distributed-lock');
  await findings.add(name, 'command', async () =>
    dependencies.ioredis === undefined
      ? commandExplains(project.folder)
      : commandWorks(project.folder, await surroundings.servers.environment()),
  );
  if (specs === undefined) return;
  say(specs.join(', '));
  await findings.add(name, 'tests of the library', () => project.spec(specs));
}

class FormatCheck {
  private readonly subject: string;

  constructor(
    private readonly project: ConsumerProject,
    private readonly format: Format,
    private readonly surroundings: Surroundings,
    private readonly say: (text: string) => void,
  ) {
    this.subject = `${project.consumer.name}, ${format}`;
  }

  async run(): Promise<void> {
    const { project, format } = this;
    if (!(await this.checkTypes())) return;
    await this.look('node', async () => project.play(project.main(format), await this.environment()));
    await this.look('jest', async () => project.jest(format, await this.environment()));
    if (this.isBundled) await this.checkBundles();
    if (project.consumer.isTraced) await this.look('@vercel/nft', () => this.playTraced());
  }

  /** @returns whether the compiler has written code to run */
  private async checkTypes(): Promise<boolean> {
    const { project, format } = this;
    const { formats, resolutions } = project.consumer;
    const [first, ...further] = resolutions;
    const isCompiled = await this.look(`types ${first.name}`, () => project.compile(format));
    for (const resolution of further.filter((other) => other.formats.includes(format))) {
      await this.look(`types ${resolution.name}`, () => project.check(format, resolution));
    }
    // The declarations are the same in each format, and checking them with all packages takes long.
    if (format === formats.at(-1)) await this.look('types within', () => project.checkDeclarations(format));
    return isCompiled;
  }

  /** One project with Redis is enough: it shows whether the bundle has the scripts. */
  private get isBundled(): boolean {
    const { name, play } = this.project.consumer;
    return play === 'redis' && name.startsWith('Nest 12');
  }

  private async checkBundles(): Promise<void> {
    const { project, format, surroundings } = this;
    for (const bundler of BUNDLERS) {
      await this.look(bundler, async () => {
        const folder = join(surroundings.folder, `bundle-${bundler}-${format}`);
        const file = await bundle(bundler, project.main(format), folder);
        const environment = await this.environment();
        return project.withoutModules(() => project.play(file, environment));
      });
    }
  }

  private async playTraced(): Promise<string> {
    const { project, format } = this;
    const folder = `${project.folder}-traced-${format}`;
    const file = await trace(project.folder, project.main(format), folder);
    return project.play(file, await this.environment(), folder);
  }

  private environment() {
    return this.surroundings.servers.environment(this.project.consumer.servers);
  }

  private look(aspect: string, look: () => Promise<string>): Promise<boolean> {
    this.say(`${this.format}: ${aspect}`);
    return this.surroundings.findings.add(this.subject, aspect, look);
  }
}
