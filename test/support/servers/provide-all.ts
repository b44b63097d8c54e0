import type { Config } from '@jest/types';
import { isLeftOut } from './chosen-databases';
import { tryToProvide } from './provide-servers';
import { SERVER_PACKAGES, type ServerKind } from './server-package';

/** Installs all servers that it may. Jest runs this beside `global-setup.ts` if a slow test is chosen. */
export default function provideAll(run?: Config.GlobalConfig): Promise<void> {
  return provideServers(Object.keys(SERVER_PACKAGES) as ServerKind[], run);
}

/** Installs these servers, except databases that are left out. It does nothing if the command names files. */
export async function provideServers(kinds: readonly ServerKind[], run?: Config.GlobalConfig): Promise<void> {
  if (run?.testPathPatterns.isSet() === true) return;
  for (const kind of kinds) if (!isLeftOut(kind)) await tryToProvide(kind, { say: console.log });
}
