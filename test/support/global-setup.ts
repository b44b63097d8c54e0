import type { Config } from '@jest/types';
import buildPage from './build-page';
import { tryToProvide } from './servers/provide-servers';
import { QUICK_SERVERS } from './servers/server-package';

/**
 * Runs before all tests. Installs the servers of the quick tier if it may. If the command names files, each test installs the servers
 * that it asks for instead. A test reports a server that is still missing.
 */
export default async function globalSetup({ testPathPatterns }: Config.GlobalConfig): Promise<void> {
  process.env.TESTS_STARTED_AT = String(Date.now());
  buildPage();
  process.env.TESTS_INSTALL_SERVERS = String(testPathPatterns.isSet());
  if (!testPathPatterns.isSet())
    for (const kind of QUICK_SERVERS) await tryToProvide(kind, { say: console.log });
  // Tests reach only their own servers. With this variable, each process of Node first parses all certificates.
  delete process.env.NODE_EXTRA_CA_CERTS;
}
