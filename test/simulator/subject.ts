import { build } from 'esbuild';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { basename, join } from 'node:path';
import { compileFunction } from 'node:vm';
import { RELEASED_SCRIPTS, withEarlySummary } from '../support/script-bench';
import { Scripts } from './lua';
import type { Subject } from './simulation';

const REDIS = join(__dirname, '../../libs/lock/src/stores/redis');

/** A replacement in a source: of the core, the route, or a script. */
export interface Edit {
  /** As `lock-core.ts` or `sync.lua`. */
  readonly file: string;
  /** Occurs exactly once. In a script: part of a single line, because the shipped text has no comments or indentation. */
  readonly find: string;
  readonly replace: string;
}

/** Built from the sources, with edits that exist in memory only. */
export async function loadSubject(edits: readonly Edit[] = []): Promise<Subject> {
  const { LockRoute } = await load<{ LockRoute: Subject['Route'] }>('lock-route.ts', edits);
  const { RestartWatch } = await load<Pick<Subject, 'RestartWatch'>>('core/restart-watch.ts', edits);
  const { SCRIPTS } = await load<{ SCRIPTS: Record<string, { source: string }> }>(
    'core/scripts/scripts.generated.ts',
    [],
  );
  const sources = Object.entries(SCRIPTS).flatMap(([name, { source }]) => {
    // The records of jobs are no part of a lock.
    if (!(name in RELEASED_SCRIPTS)) return [];
    const file = `${name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}.lua`;
    const edited = edits.filter((edit) => edit.file === file).reduce(apply, source);
    return [
      [name, edited],
      [`${name}, early summary`, withEarlySummary(edited)],
      [`${name}, released`, withEarlySummary(RELEASED_SCRIPTS[name])],
    ] as const;
  });
  return { Route: LockRoute, RestartWatch, scripts: await Scripts.load(Object.fromEntries(sources)) };
}

async function load<T>(file: string, edits: readonly Edit[]): Promise<T> {
  const { outputFiles } = await build({
    entryPoints: [join(REDIS, file)],
    bundle: true,
    write: false,
    platform: 'node',
    format: 'cjs',
    target: 'node26',
    plugins: [
      {
        name: 'edits',
        setup: ({ onLoad }) => {
          onLoad({ filter: /\.ts$/ }, ({ path }) => ({
            contents: edits
              .filter((edit) => edit.file === basename(path))
              .reduce(apply, readFileSync(path, 'utf8')),
            loader: 'ts',
          }));
        },
      },
    ],
  });
  const module = { exports: {} };
  const run = compileFunction(outputFiles[0]?.text ?? '', ['module', 'exports', 'require']) as (
    ...parts: readonly unknown[]
  ) => void;
  run(module, module.exports, createRequire(__filename));
  return module.exports as T;
}

function apply(source: string, { file, find, replace }: Edit): string {
  const parts = source.split(find);
  if (parts.length !== 2) throw new Error(`${file} has ${parts.length - 1} places with: ${find}`);
  return parts.join(replace);
}
