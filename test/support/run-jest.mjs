// Runs Jest for `npm test`. If the arguments name no file and no project, only the quick tier runs.
import { buildArgv, run } from 'jest';

const args = process.argv.slice(2);
const { _: files, testPathPatterns, selectProjects } = await buildArgv(args);
const hasChoice = files.length > 0 || testPathPatterns !== undefined || selectProjects !== undefined;
// As the command `jest` does.
process.env.NODE_ENV ??= 'test';
await run(hasChoice ? args : [...args, '--selectProjects', 'quick']);
