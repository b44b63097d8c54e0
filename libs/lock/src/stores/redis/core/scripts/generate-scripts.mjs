// Writes the Lua scripts, with their includes, into scripts.generated.ts: bundlers lose files that are read at run time.
// `node generate-scripts.mjs` writes it, `node generate-scripts.mjs --check` fails when it is out of date.
import { createHash } from 'node:crypto';
import { readdirSync, readFileSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';

const here = dirname(fileURLToPath(import.meta.url));
const target = join(here, 'scripts.generated.ts');
const generated = render(here);
if (!process.argv.includes('--check')) {
  writeFileSync(target, generated);
} else if (readFileSync(target, 'utf8') !== generated) {
  process.stderr.write(`${target} is out of date: run \`node generate-scripts.mjs\`.\n`);
  process.exitCode = 1;
}

function render(folder) {
  const scripts = readdirSync(folder)
    .filter((file) => file.endsWith('.lua'))
    .sort()
    .map((file) => script(folder, file));
  return [
    '// Generated from the .lua files beside it by generate-scripts.mjs. Change those.',
    '// prettier-ignore',
    `export const SCRIPTS = {\n${scripts.join('\n')}\n} as const;`,
    '',
  ].join('\n');
}

function script(folder, file) {
  const name = file.replace('.lua', '').replace(/-(\w)/g, (_, letter) => letter.toUpperCase());
  const text = readFileSync(join(folder, file), 'utf8');
  const keys = text.match(/^-- KEYS\[\d+\]/gm).length;
  const source = minify(include(folder, text));
  const sha = createHash('sha1').update(source).digest('hex');
  return `  ${name}: {\n    keys: ${keys},\n    sha: '${sha}',\n    source: ${JSON.stringify(source)},\n  },`;
}

function include(folder, text) {
  return text.replace(/^-- @include (\S+)$/gm, (_, name) =>
    readFileSync(join(folder, 'includes', `${name}.lua`), 'utf8'),
  );
}

/** Strips comments and indentation from a Lua script, because an EVAL sends the whole source to Redis. */
function minify(text) {
  return text
    .split('\n')
    .map((line) => line.trim())
    .filter((line) => line !== '' && !line.startsWith('--'))
    .join('\n');
}
