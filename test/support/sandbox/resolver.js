/** Sources import `a.ts` as `./a.js`. A `moduleNameMapper` could say so, too, but Jest keeps none of its results. */
module.exports = (path, options) =>
  options.defaultResolver(path.replace(/^(\.{1,2}\/.*)\.js$/, '$1'), options);
