const { default: Sequencer } = require('@jest/test-sequencer');

/** Folders whose files are small, but take long: they run shared cases, generated programs or other processes. */
const LONG =
  /\/test\/(contract|releases|programs|e2e|fault|orms|fencing)\/|\/test\/docs\/(tutorial|readme|own-strategy)/;

/** Without the times of an earlier run, Jest starts large files first. A long file that starts last leaves workers idle. */
module.exports = class LongFilesFirst extends Sequencer {
  sort(tests) {
    const sorted = super.sort(tests);
    const isEarly = ({ path, duration }) => duration === undefined && LONG.test(path);
    const [early, others] = [sorted.filter(isEarly), sorted.filter((test) => !isEarly(test))];
    // In turns, because the largest of the others take long, too.
    return [...early.flatMap((test) => [test, ...others.splice(0, 1)]), ...others];
  }
};
