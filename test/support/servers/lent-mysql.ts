/**
 * The start of MySQL costs as much as fifty tests. So a worker of Jest keeps one, and lends it to one borrower at a time, who finds
 * it empty and may break it. The lender is outside the sandbox, because the server outlives the test file.
 */
import { requireChosen } from './chosen-databases';
import { type MysqlServer, startMysql } from './mysql-server';
import { requireServer } from './server-package';
import { startedServers } from './throwaway-server';

export type LentMysql = Pick<
  MysqlServer,
  'url' | 'host' | 'port' | 'kill' | 'pause' | 'resume' | 'restart' | 'stop'
>;

const LENDER = Symbol.for('nestjs-distributed-lock:mysql-lender');
type Realm = { [LENDER]?: () => Promise<LentMysql> };

/** They end with this process. */
const unused: MysqlServer[] = [];

/** An empty MySQL with the usual settings. `stop()` gives it back. */
export async function borrowMysql(): Promise<LentMysql> {
  requireChosen('mysql');
  requireServer('mysql');
  return ((globalThis as Realm)[LENDER] ?? startMysql)();
}

export function lendMysqlTo(sandbox: object): void {
  (sandbox as Realm)[LENDER] = async () =>
    loanOf(unused.pop() ?? (await startMysql()), startedServers(sandbox));
}

function loanOf(server: MysqlServer, loans: Set<Pick<LentMysql, 'stop'>>): LentMysql {
  let isBroken = false;
  const breakable = (): MysqlServer => {
    if (!loans.has(loan)) throw new Error('The server was stopped.');
    isBroken = true;
    return server;
  };
  const loan: LentMysql = {
    ...{ url: server.url, host: server.host, port: server.port },
    kill: () => breakable().kill(),
    pause: () => breakable().pause(),
    resume: () => breakable().resume(),
    restart: () => breakable().restart(),
    async stop() {
      if (!loans.delete(loan)) return;
      if (isBroken) return server.stop();
      await server.empty().then(
        () => unused.push(server),
        () => server.stop(),
      );
    },
  };
  loans.add(loan);
  return loan;
}
