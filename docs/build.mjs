// Builds the documentation site into dist/docs: `npm run docs`.
import { spawnSync } from 'node:child_process';
import {
  cpSync,
  existsSync,
  mkdirSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  writeFileSync,
} from 'node:fs';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { EXAMPLES, pagesIn } from '../libs/lock/ship-manual.mjs';

const docs = fileURLToPath(new URL('.', import.meta.url));
const root = join(docs, '..');
const pages = join(docs, 'pages');
const PICTURES = ['bench/figures', 'docs/dashboard'];

const installed = join(docs, 'node_modules/.package-lock.json');
if (
  !existsSync(installed) ||
  statSync(installed).mtimeMs < statSync(join(docs, 'package-lock.json')).mtimeMs
) {
  run('npm', 'ci', '--ignore-scripts', '--no-legacy-peer-deps');
}
// VitePress finds its own modules only from pages below this folder.
rmSync(pages, { recursive: true, force: true });
for (const page of [
  'README.md',
  'README.ko.md',
  'ARCHITECTURE.md',
  'CONTRIBUTING.md',
  'SECURITY.md',
  'test/README.md',
  'test/fault/EVIDENCE.md',
  'libs/lock/src/README.md',
  'libs/lock/RELEASING.md',
  'libs/lock/CHANGELOG.md',
  'demo/README.md',
  'bench/features.md',
  'bench/figures.md',
  'bench/targets.md',
  ...pagesIn(root),
  ...PICTURES,
]) {
  cpSync(join(root, page), join(pages, page), { recursive: true });
}
// The site has no source files, so each example becomes a page.
mkdirSync(join(pages, EXAMPLES));
for (const name of readdirSync(join(root, EXAMPLES))) {
  const code = readFileSync(join(root, EXAMPLES, name), 'utf8');
  writeFileSync(join(pages, EXAMPLES, name.replace(/ts$/, 'md')), `# ${name}\n\n\`\`\`ts\n${code}\`\`\`\n`);
}
for (const page of pagesIn(root).map((each) => join(pages, each)))
  writeFileSync(page, readFileSync(page, 'utf8').replace(/(examples\/[\w.-]+)\.ts\)/g, '$1.md)'));
run('npx', 'typedoc');
run('npx', 'vitepress', 'build');
console.log('Open dist/docs/index.html by a web server, for example: npx serve dist/docs');

function run(command, ...args) {
  const { status } = spawnSync(command, args, { cwd: docs, stdio: 'inherit' });
  if (status !== 0) process.exit(status ?? 1);
}
