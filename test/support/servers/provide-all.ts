import type { Config } from '@jest/types';
import { isLeftOut } from './chosen-databases';
import { tryToProvide } from './provide-servers';
import { SERVER_PACKAGES, type ServerKind } from './server-package';

/**
 * Installs all servers that it may, except databases that are left out. Jest runs this beside `global-setup.ts` if a file of the slow tier is chosen. It does nothing if the
 * command names files.
 */
export default async function provideAll(run?: Config.GlobalConfig): Promise<void> {
  if (run?.testPathPatterns.isSet() === true) return;
  for (const kind of Object.keys(SERVER_PACKAGES) as ServerKind[])
    if (!isLeftOut(kind)) await tryToProvide(kind, { say: console.log });
}
