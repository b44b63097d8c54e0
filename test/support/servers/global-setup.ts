import buildPage from '../build-page';
import { tryToProvide } from './provide-servers';
import { SERVER_PACKAGES, type ServerKind } from './server-package';

/** Runs before all tests. Installs the servers that it may. The tests that need another one report it. */
export default async function globalSetup(): Promise<void> {
  process.env.TESTS_STARTED_AT = String(Date.now());
  buildPage();
  const kinds = Object.keys(SERVER_PACKAGES) as ServerKind[];
  for (const kind of kinds) await tryToProvide(kind, { say: console.log });
  // Tests reach only their own servers. With this variable, each process of Node first parses all certificates.
  delete process.env.NODE_EXTRA_CA_CERTS;
}
