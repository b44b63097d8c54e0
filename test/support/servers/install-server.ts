/** Installs the server that its argument names. `server-package.ts` runs it as a process, because its callers can't await. */
import { tryToProvide } from './provide-servers';
import type { ServerKind } from './server-package';

void tryToProvide(process.argv[2] as ServerKind, { say: console.error });
