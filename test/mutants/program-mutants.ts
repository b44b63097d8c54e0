/** Takes back cures that the generated programs of `.ci/run` must notice by themselves. */
import type { Mutant, NamedTest } from './mutants';

const SALES = 'keep their sales through listeners';
const ROLES = 'see the rows that they see without the library, with a role alone';

function mutant(
  name: string,
  [file, find, replace]: readonly string[],
  title: string,
  because: RegExp,
): Mutant {
  const caughtBy: NamedTest = {
    file: 'test/programs/programs-one-answer.guard.spec.ts',
    within: 'PostgreSQL',
    title,
    because,
  };
  return {
    name: `programs: ${name}`,
    edits: [{ file: `libs/lock/src/${file}.ts`, find, replace }],
    caughtBy,
  };
}

export const PROGRAM_MUTANTS: readonly Mutant[] = [
  mutant(
    "lends a listener its sender's key at once",
    [
      'core/features/events/listener-delay',
      'if (sender === undefined) return undefined;',
      'if (true) return undefined;',
    ],
    SALES,
    /an update is lost/,
  ),
  mutant(
    'starts a job before the commit',
    ['nest/queues/hold-jobs-until-commit', "!Object.hasOwn(queue, 'add')", 'false'],
    SALES,
    /a worker misses a row/,
  ),
  mutant(
    "lets a runner's reset take the role of another",
    [
      'data-layers/typeorm/runners/session-settings',
      'last !== undefined && isDeepStrictEqual(last.query, query)) last.',
      'false) last.',
    ],
    ROLES,
    /and without the library/,
  ),
];
