import { execFileSync } from 'node:child_process';
import { join } from 'node:path';

/** Packs the dashboard, so that tests see its current source. */
export default function buildPage(): void {
  execFileSync(process.execPath, [join(__dirname, '../../libs/lock/build-page.mjs')]);
}
