const { relative } = require('node:path');

const SLOWEST = 20;

/** What `test-environment.ts` adds to the title of a test that was not run. */
const REASON = / \[not run: (.*)\]$/s;

/**
 * Ends a test run with its slowest files, the tests that were not run, by reason, and the plain line `N passed, N failed`. Fails a
 * run that left a test out without a reason.
 */
module.exports = class ClosingLineReporter {
  #unexplained = 0;
  #isFiltered;

  constructor({ testNamePattern }) {
    this.#isFiltered = Boolean(testNamePattern);
  }

  onRunComplete(_contexts, results) {
    const reasons = results.testResults
      .flatMap((file) => file.testResults)
      .flatMap(({ title }) => REASON.exec(title)?.[1] ?? []);
    const skipped = results.numPendingTests + results.numTodoTests;
    this.#unexplained = this.#isFiltered ? 0 : skipped - reasons.length;
    const failed = results.numFailedTests + results.numRuntimeErrorTestSuites;
    const lines = slowest(results.testResults);
    if (reasons.length > 0) lines.push('', 'Not run (--verbose names each test):', ...counted(reasons), '');
    if (this.#unexplained > 0) lines.push(this.getLastError().message);
    const notRun = reasons.length === 0 ? '' : `, ${reasons.length} not run`;
    lines.push(`${results.numPassedTests} passed, ${failed} failed${notRun}`);
    // Jest's own summary comes after all other reporters.
    setImmediate(() => process.stdout.write(`${lines.join('\n')}\n`));
  }

  getLastError() {
    if (this.#unexplained === 0) return undefined;
    return new Error(
      `${this.#unexplained} tests were left out without a reason. Run them, or call notRun(reason).`,
    );
  }
};

/** Nothing for a run of a few files, whose times Jest has just printed. */
function slowest(files) {
  if (files.length <= SLOWEST) return [];
  const lines = files
    .toSorted((one, other) => other.perfStats.runtime - one.perfStats.runtime)
    .slice(0, SLOWEST)
    .map(({ perfStats, testFilePath }) => {
      const seconds = (perfStats.runtime / 1_000).toFixed(0);
      return `${seconds.padStart(6)}  ${relative(process.cwd(), testFilePath)}`;
    });
  return ['', `The ${SLOWEST} slowest files, in seconds:`, ...lines];
}

/** A line per reason, the most frequent first. */
function counted(reasons) {
  const counts = new Map();
  for (const reason of reasons) counts.set(reason, (counts.get(reason) ?? 0) + 1);
  return [...counts]
    .sort(([, a], [, b]) => b - a)
    .map(([reason, count]) => `${String(count).padStart(6)}  ${reason}`);
}
