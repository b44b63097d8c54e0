// `changeset version` writes its entry right below the title. This moves the introduction, which is the first block quote, back up.
import { readFileSync, writeFileSync } from 'node:fs';

const file = new URL('CHANGELOG.md', import.meta.url);
const [title, ...blocks] = readFileSync(file, 'utf8').split('\n\n');
const at = blocks.findIndex((block) => block.startsWith('> '));
if (at > 0) writeFileSync(file, [title, blocks[at], ...blocks.toSpliced(at, 1)].join('\n\n'));
