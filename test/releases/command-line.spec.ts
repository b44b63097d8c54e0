import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { readCommandLine } from './command-line';
import { RELEASES } from './stored-data';

it("the workflow's shards check every release once", () => {
  const workflow = readFileSync(join(__dirname, '../../.github/workflows/ci.yml'), 'utf8');
  const shards = [...workflow.matchAll(/- releases -- (.*)/g)].map(([, args]) =>
    readCommandLine(args.split(' ')),
  );
  expect(shards.flatMap(({ releases }) => releases).sort()).toEqual([...RELEASES].sort());
});

it('checks all releases, or the named ones', () => {
  expect(readCommandLine([])).toEqual({ releases: RELEASES, record: false });
  expect(readCommandLine(['062b516', '--record'])).toEqual({ releases: ['062b516'], record: true });
});

it.each(['--shard=0/4', '--shard=5/4', '--shard=2', 'abcdef0'])('refuses %s', (argument) => {
  expect(() => readCommandLine([argument])).toThrow(/no release|none of the releases/);
});
