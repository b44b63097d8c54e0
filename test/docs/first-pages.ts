import { join, relative } from 'node:path';
import { targetOf } from './links';
import { ROOT } from './page';
import { sectionsOf } from './readme-parts';

const [, line = ''] =
  /^Read these first, in this order(.+)/m.exec(sectionsOf('README.md').at(-1)?.source ?? '') ?? [];

/** The README, and the pages that it names for a new user. */
export const FIRST_PAGES = [
  'README.md',
  ...[...line.matchAll(/\]\((.+?)\)/g)].map(([, link]) =>
    relative(ROOT, targetOf(join(ROOT, 'README.md'), link).file),
  ),
];
