import buildPage from './build-page';
import { tryToProvide } from './servers/provide-servers';
import { QUICK_SERVERS } from './servers/server-package';

/** Runs before all tests. Installs the servers of the quick tier if it may. A test reports a server that is still missing. */
export default async function globalSetup(): Promise<void> {
  process.env.TESTS_STARTED_AT = String(Date.now());
  buildPage();
  for (const kind of QUICK_SERVERS) await tryToProvide(kind, { say: console.log });
  // Tests reach only their own servers. With this variable, each process of Node first parses all certificates.
  delete process.env.NODE_EXTRA_CA_CERTS;
}
