const { existsSync, readFileSync, renameSync, writeFileSync } = require('node:fs');
const { enableCompileCache } = require('node:module');
const { Script } = require('node:vm');
const { threadId } = require('node:worker_threads');

const DIGEST_LENGTH = 64;

/**
 * Runs the bundle that `compiledWorker` has put beside a module. The first process keeps what V8 has compiled, for the next
 * ones. V8 doesn't notice a changed source, so both files end with its digest.
 */
module.exports = (main, load) => {
  enableCompileCache(); // for the packages outside the bundle
  const [bundle, cache] = [`${main.filename}.bundle`, `${main.filename}.cache`];
  const source = readFileSync(bundle, 'utf8');
  const digest = Buffer.from(source.slice(-DIGEST_LENGTH));
  const kept = existsSync(cache) ? readFileSync(cache) : undefined;
  const cachedData = kept?.subarray(-DIGEST_LENGTH).equals(digest)
    ? kept.subarray(0, -DIGEST_LENGTH)
    : undefined;
  const script = new Script(source, { filename: bundle, cachedData });
  script.runInThisContext()(main.exports, load, main, main.filename, main.path);
  if (cachedData !== undefined && !script.cachedDataRejected) return;
  const draft = `${cache}.${process.pid}.${threadId}`;
  writeFileSync(draft, Buffer.concat([script.createCachedData(), digest]));
  renameSync(draft, cache);
};
