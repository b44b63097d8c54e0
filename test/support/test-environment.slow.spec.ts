import { readdirSync } from 'node:fs';
import { join } from 'node:path';
import { endingOf, run } from '../package/program';

const ROOT = join(__dirname, '../..');

function runSample(name: string, CI = '') {
  const config = {
    ...jest.requireActual<object>('../../jest.config'),
    projects: undefined,
    globalSetup: undefined,
    testRegex: `sample-tests/${name}\\.ts$`,
  };
  const args = ['node_modules/jest/bin/jest.js', '--config', JSON.stringify(config)];
  return endingOf({ file: process.execPath, args, cwd: ROOT, env: { CI }, limit: 100_000 });
}

describe('a test run', () => {
  it('passes without a server, and ends with what it left out', async () => {
    const { code, stdout } = await runSample('missing-server');
    expect(stdout).toMatch(/2 {2}Redis is not installed.* install redis.*\n +1 {2}Applies elsewhere/);
    expect(stdout).toMatch(/1 passed, 0 failed, 3 not run\n$/);
    expect(code).toBe(0);
  });

  it('fails without a server when CI is true', async () => {
    const { code, output } = await runSample('missing-server', 'true');
    expect(output).toContain('MissingServer: Redis is not installed');
    expect(output).toContain('failed, 1 not run');
    expect(code).toBe(1);
  });

  it('fails when a test is skipped without a reason', async () => {
    const { code, stdout } = await runSample('skipped');
    expect(stdout).toContain('left out without a reason');
    expect(code).toBe(1);
  });

  it('shows what a failed test has printed, and nothing of the others', async () => {
    const { output } = await runSample('printing');
    expect(output).toMatch(/log of FAILS.*console of FAILS/s);
    expect(output).not.toContain('of PASSES');
    expect(output).toContain('1 passed, 1 failed');
  });

  it('has each file in exactly one tier', async () => {
    const filesOf = async (tier: string) => {
      const args = ['node_modules/jest/bin/jest.js', '--listTests', '--json', '--selectProjects', tier];
      return JSON.parse(await run({ file: process.execPath, args, cwd: ROOT, limit: 100_000 })) as string[];
    };
    const files = ['libs', 'src', 'demo', 'test'].flatMap((folder) =>
      readdirSync(join(ROOT, folder), { recursive: true, encoding: 'utf8' }).map((file) =>
        join(ROOT, folder, file),
      ),
    );
    const tiers = [await filesOf('quick'), await filesOf('guards'), await filesOf('slow')];
    expect(tiers.flat().sort()).toEqual(files.filter((file) => file.endsWith('.spec.ts')).sort());
  });

  it.each([
    ['the quick tier without arguments', [], ['quick']],
    ['the quick tier with a filter of titles', ['-t', 'a title'], ['quick']],
    ['the projects that are named', ['--selectProjects', 'quick', 'guards'], ['guard', 'quick']],
    ['a slow file that is named', [__filename], ['slow']],
  ])('npm test runs %s', async (_, given, tiers) => {
    const args = ['test/support/run-jest.mjs', ...given, '--listTests', '--json'];
    const files = JSON.parse(
      await run({ file: process.execPath, args, cwd: ROOT, limit: 100_000 }),
    ) as string[];
    const found = files.map((file) => /\.(guard|slow)\.spec\.ts$/.exec(file)?.[1] ?? 'quick');
    expect(new Set(found)).toEqual(new Set(tiers));
    if (given.includes(__filename)) expect(files).toEqual([__filename]);
  });

  it('lets a late test end before the next one begins', async () => {
    expect((await runSample('late')).stdout).toContain('1 passed, 1 failed');
  });
});
