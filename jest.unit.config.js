/** The unit tests: those beside their source that import no server, directly or through a helper. */
const { execFileSync } = require('node:child_process');
const all = require('./jest.config.js');

const withServers = execFileSync(
  process.execPath,
  [
    require.resolve('jest/bin/jest'),
    '--listTests',
    '--json',
    '--findRelatedTests',
    'test/support/servers/server-package.ts',
  ],
  { cwd: __dirname, encoding: 'utf8' },
);

module.exports = {
  ...all,
  projects: undefined,
  roots: ['<rootDir>/libs', '<rootDir>/src', '<rootDir>/demo'],
  testPathIgnorePatterns: JSON.parse(withServers).map((file) => file.replace(/[.*+?^${}()|[\]\\]/g, '\\$&')),
  globalSetup: '<rootDir>/test/support/build-page.ts',
  maxWorkers: '100%',
};
