// The library cancels waits and ends sessions over a second connection. It must never hit the session of other code.
import { once } from 'node:events';
import { type AddressInfo, connect, createServer, type Server } from 'node:net';
import { Logger } from '@nestjs/common';
import type { LockStrategy, StrategyLease } from 'nestjs-distributed-lock';
import { eventually } from '../../support/eventually';
import { describeOnDatabases, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { repeatCancellations } from '../../support/typeorm/repeat-cancellations';
import { Stock } from '../../support/typeorm/stock.entity';
import type { LockLink } from '../../../libs/lock/src/data-layers/typeorm/session/lock-link';

beforeAll(() => void Logger.overrideLogger(false));

repeatCancellations();

/** Writes another number of the connection into what the server says at the login, as PgBouncer and ProxySQL do. */
function renumber(answer: Buffer, number: number, isPostgres: boolean): boolean {
  const at = isPostgres ? answer.indexOf('K\0\0\0\x0c') : answer.indexOf(0, 5);
  if (at < 0) return false;
  if (isPostgres) answer.writeUInt32BE(number, at + 5);
  else answer.writeUInt32LE(number, at + 1);
  return true;
}

describeOnDatabases('the session of other code', (bench, isPostgres, isMysql) => {
  const ASK_NUMBER = `SELECT ${isPostgres ? 'pg_backend_pid()' : 'CONNECTION_ID()'} AS number`;
  let proxy: Server | undefined;

  beforeAll(() => bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 }));

  afterEach(() => void proxy?.close());

  async function openProcess(url = bench.server.url, poolSize = 4) {
    const sent: string[] = [];
    const logger = { logQuery: (sql: string) => sent.push(sql), logQueryError() {}, log() {} };
    const dataSource = await bench.openDataSource({ poolSize, more: { url, logger } });
    const strategy = bench.strategy({}, dataSource);
    await strategy.connect?.();
    const [{ number }] = await dataSource.query<{ number: string }[]>(ASK_NUMBER);
    return { dataSource, strategy, sent, number: Number(number) };
  }

  /** A process behind a proxy that greets each of its connections with this number. */
  async function openBehindProxy(number: number) {
    proxy = createServer((client) => {
      const server = connect(bench.server.port, '127.0.0.1').setNoDelay();
      let hasGreeted = false;
      client.setNoDelay().pipe(server);
      server.on('data', (answer: Buffer) => {
        hasGreeted ||= renumber(answer, number, isPostgres);
        client.write(answer);
      });
      for (const [one, other] of [[client, server] as const, [server, client] as const]) {
        one.on('error', () => undefined).on('close', () => other.destroy());
      }
    });
    await once(proxy.listen(0, '127.0.0.1').unref(), 'listening');
    const { port } = proxy.address() as AddressInfo;
    return openProcess(Object.assign(new URL(bench.server.url), { port }).href);
  }

  const untilWaiting = (key: string, count: number) => {
    const observer = bench.strategy();
    return eventually(`${count} wait`, async () => (await observer.inspect?.(key))?.waiters.length === count);
  };

  async function lockOnce(strategy: LockStrategy, key: string, request = {}) {
    const lease = await strategy.acquire(lockRequest(key, { waitTime: 60_000, ...request }));
    await lease.transaction?.commit();
    await lease.release();
  }

  /** A call waits in the database, and a process behind a proxy is greeted with its number. */
  async function besideWaiter(test: (process: Awaited<ReturnType<typeof openProcess>>) => Promise<void>) {
    await lockOnce(bench.strategy(), 'wanted');
    const holder = await bench.strategy().acquire(lockRequest('wanted', { ttl: 60_000 }));
    const other = await openProcess(bench.server.url, 1);
    const waiting = outcome(lockOnce(other.strategy, 'wanted'));
    await untilWaiting('wanted', 1);
    const statements = other.sent.length;
    const process = await openBehindProxy(other.number);
    await test(process);
    // A cancelled waiter would have asked again.
    expect(other.sent.slice(statements)).toEqual([]);
    // ProxySQL would read such a number as that of one of its clients.
    expect(process.sent.filter((sql) => /^KILL( \w+)? \d+$/.test(sql))).toEqual([]);
    await untilWaiting('wanted', 1);
    await holder.release();
    expect(await waiting).toBe('fine');
  }

  const AROUND: Record<
    string,
    (process: Awaited<ReturnType<typeof openProcess>>, work: () => Promise<void>) => Promise<void>
  > = {
    'no transaction': (_process, work) => work(),
    'the application’s transaction': ({ dataSource }, work) => dataSource.transaction(work),
    async 'a lock that came with a commit'({ strategy }, work) {
      const first = await strategy.acquire(lockRequest('outer'));
      const next = strategy.acquire(lockRequest('outer'));
      await first.transaction?.commit();
      const lease = await next;
      await lease.transaction?.run(work);
      await Promise.all([first.release(), lease.release()]);
    },
  };

  describe.each(Object.entries(AROUND))(
    'keeps waiting behind a proxy, when a call in %s',
    (_name, around) => {
      it('is aborted', () =>
        besideWaiter((process) =>
          around(process, async () => {
            const abort = new AbortController();
            const call = outcome(lockOnce(process.strategy, 'wanted', { signal: abort.signal }));
            await untilWaiting('wanted', 2);
            abort.abort(new Error('enough'));
            expect(await call).toBe('enough');
          }),
        ));

      it('runs out of time', () =>
        besideWaiter((process) =>
          around(process, async () => {
            const error: unknown = await lockOnce(process.strategy, 'wanted', { waitTime: 2_100 }).catch(
              (error: unknown) => error,
            );
            expect(error).toMatchObject({ code: 'LOCK_BUSY' });
            // The server's own limit of whole seconds would have come late.
            if (isMysql) expect(error).not.toMatchObject({ cause: { errno: 1205 } });
          }),
        ));
    },
  );

  if (isPostgres) return;

  it('keeps working when a lost holder had its number, as after a failover', async () => {
    const [other, process] = [await openProcess(bench.server.url, 1), await openProcess()];
    const brake = bench.dataSource.createQueryRunner();
    await brake.query("DO GET_LOCK('brake', 0)");
    const working = outcome(other.dataSource.query("DO GET_LOCK('brake', 60), RELEASE_LOCK('brake')"));
    const lease: StrategyLease = await process.strategy.acquire(lockRequest('lost'));
    Object.assign((lease.transaction as LockLink).session.grant, { session: other.number });
    await process.strategy.forceRelease?.('lost', Number(lease.token));
    await brake.query("DO RELEASE_LOCK('brake')");
    await brake.release();
    expect(await working).toBe('fine');
  });
});
