const { default: Sequencer } = require('@jest/test-sequencer');

/** Folders whose files are small, but take long: they run shared cases, generated programs or other processes. The longest come first. */
const LONG = [
  /\/test\/(contract\/transactions\/|programs\/programs)/,
  /\/test\/(shop|orms\/entity-programs|orms\/every-fault|fault\/rounds|fencing)\/|\.contract\./,
  /\/test\/(contract|releases|programs|transactions|typeorm\/runners|fault|orms|simulator)\/|\.e2e\.|\/test\/docs\/(tutorial|readme|pasted-manual|own-strategy)/,
];

/** Without the times of an earlier run, Jest starts large files first. A long file that starts last leaves workers idle. */
module.exports = class LongFilesFirst extends Sequencer {
  sort(tests) {
    const sorted = super.sort(tests);
    const rankOf = ({ path, duration }) =>
      duration === undefined ? LONG.findIndex((folders) => folders.test(path)) : -1;
    const early = LONG.flatMap((_, rank) => sorted.filter((test) => rankOf(test) === rank));
    const others = sorted.filter((test) => rankOf(test) === -1);
    // In turns, because the largest of the others take long, too.
    return [...early.flatMap((test) => [test, ...others.splice(0, 1)]), ...others];
  }
};
