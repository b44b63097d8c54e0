import type { Config } from '@jest/types';
import { tryToProvide } from './provide-servers';
import { SERVER_PACKAGES, type ServerKind } from './server-package';

/**
 * Installs all servers that it may. Jest runs this beside `global-setup.ts` if a file of the slow tier is chosen. It does nothing if the
 * command names files.
 */
export default async function provideAll(run?: Config.GlobalConfig): Promise<void> {
  if (run?.testPathPatterns.isSet() === true) return;
  for (const kind of Object.keys(SERVER_PACKAGES) as ServerKind[])
    await tryToProvide(kind, { say: console.log });
}
