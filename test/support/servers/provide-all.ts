import { tryToProvide } from './provide-servers';
import { SERVER_PACKAGES, type ServerKind } from './server-package';

/** Jest runs this beside `global-setup.ts` if a file of the slow tier is chosen. Installs the servers that it may. */
export default async function provideAll(): Promise<void> {
  for (const kind of Object.keys(SERVER_PACKAGES) as ServerKind[])
    await tryToProvide(kind, { say: console.log });
}
