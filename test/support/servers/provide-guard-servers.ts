import type { Config } from '@jest/types';
import { provideServers } from './provide-all';

/** Installs only the servers that the guards use. The others, such as Chromium, would add minutes to `.ci/run` on a new machine. */
export default function provideGuardServers(run: Config.GlobalConfig): Promise<void> {
  return provideServers(['redis', 'postgresql', 'mariadb', 'mysql', 'pgbouncer'], run);
}
