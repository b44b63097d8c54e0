import { existsSync, readFileSync } from 'node:fs';
import { join, posix } from 'node:path';
import { CONTRACT_CASES } from '../../libs/lock/src/testing/strategy-contract/describe-lock-strategy';
import { ROOT } from './page';
import type { Link, Section } from './readme-parts';

/** A test that a page names. */
interface NamedTest {
  readonly file: string;
  readonly title: string;
}

/** Whether the file has a test with these words in its title. A skipped test fails the whole run. */
function exists({ file, title }: NamedTest): boolean {
  const path = join(ROOT, file);
  if (!existsSync(path)) return false;
  const text = readFileSync(path, 'utf8');
  // The titles of cases contain numbers.
  if (file.endsWith('.cases.ts')) {
    return titlesOfCases(path).some((one) => one.includes(title));
  }
  return text.split('\n').some((line) => line.includes(title) && !/^\s*(\/\/|\/?\*)/.test(line));
}

function titlesOfCases(path: string): readonly string[] {
  const exported = Object.values(jest.requireActual<Readonly<Record<string, unknown>>>(path)).flat();
  return CONTRACT_CASES.filter((one) => exported.includes(one)).map(({ title }) => title);
}

/** Whether a link leads to a file of tests. */
export function isTest({ target }: Link): boolean {
  return /^[^:]+\.(spec|cases)\.ts$/.test(target);
}

/** The page's links to tests that don't exist. A link's title is a part of the test's. Only fault rounds need none. */
export function missingTestsOf(sections: readonly Section[], folder = 'docs'): readonly Link[] {
  return sections
    .flatMap(({ links }) => links)
    .filter(isTest)
    .filter(({ target, title }) => {
      const isNamed = title !== '' || target.endsWith('.fault.guard.spec.ts');
      return !isNamed || !exists({ file: posix.join(folder, target), title });
    });
}
