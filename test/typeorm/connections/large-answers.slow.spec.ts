import { fork } from 'node:child_process';
import { once } from 'node:events';
import type { Readable } from 'node:stream';
import { compiledWorker } from '../../support/compiled-worker';
import { describeOnDatabases, lockRequest } from '../../support/typeorm/lock-bench';
import { needsLinux, notRun } from '../../support/not-run';

const TTL = 1_000;

describeOnDatabases('a large answer under typeormLock', (bench, isPostgres) => {
  it('keeps the lock no longer than the ttl for a process that is paused, on PostgreSQL', async () => {
    if (!isPostgres) notRun('Applies to PostgreSQL only.'); // MariaDB waits for its net_write_timeout.
    needsLinux('PostgreSQL has tcp_user_timeout only there');
    bench.needsOwnServer();
    const holder = fork(compiledWorker(require.resolve('test/support/typeorm/paused-reader.worker')), [], {
      execArgv: [],
      env: { ...process.env, LOCK_DATABASE_URL: bench.server.url },
    });
    try {
      await once(holder, 'message');
      const next = await bench.strategy().acquire(lockRequest('large', { waitTime: 15 * TTL }));
      await next.release();
    } finally {
      const gone = once(holder, 'exit');
      holder.kill('SIGKILL');
      await gone;
    }
  });

  it.each([
    { answer: 'the server still sends', rows: 300, length: 100_000 },
    { answer: 'the server has sent', rows: 20, length: 1 },
  ])('keeps the lock for a stream that is read slowly and that $answer', async ({ rows, length }) => {
    const dataSource = await bench.openDataSource();
    // On a busy machine it takes a while to open the connection that asks whether the server still sends.
    // That login gets only a third of the ttl.
    const ttl = 10 * TTL;
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('slow', { ttl }));
    const received = await lease.transaction?.run(async () => {
      const runner = dataSource.createQueryRunner();
      const series = bench.series(rows);
      const stream = (await runner.stream(`SELECT repeat('x', ${length}) FROM ${series}`)) as Readable;
      let read = 0;
      for await (const row of stream) {
        read += row === undefined ? 0 : 1;
        if (read === 1) await lease.extend(ttl);
        if (read === 5) await new Promise((resolve) => setTimeout(resolve, 2 * ttl));
      }
      return read;
    });
    expect(received).toBe(rows);
    expect(lease.signal.aborted).toBe(false);
    await lease.transaction?.commit();
    await lease.release();
  });

  it('keeps the lock while a parallel query waits for a stream that is read', async () => {
    const dataSource = await bench.openDataSource();
    const ttl = 3 * TTL;
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('parallel', { ttl }));
    await lease.transaction?.run(async () => {
      const series = bench.series(20);
      const stream = (await dataSource.createQueryRunner().stream(`SELECT 1 FROM ${series}`)) as Readable;
      const parallel = dataSource.query('SELECT 1');
      for await (const row of stream) {
        if (row !== undefined) await new Promise((resolve) => setTimeout(resolve, ttl / 10));
      }
      await parallel;
    });
    expect(lease.signal.aborted).toBe(false);
    await lease.transaction?.commit();
    await lease.release();
  });

  it('leaves the timeouts of the connection to the pool as they were', async () => {
    const dataSource = await bench.openDataSource({ poolSize: 1 });
    const strategy = bench.strategy({}, dataSource);
    const timeouts = (): Promise<unknown> =>
      dataSource.query(
        isPostgres
          ? "SELECT current_setting('tcp_user_timeout'), current_setting('idle_in_transaction_session_timeout')"
          : `SELECT ${bench.timeouts}`,
      );
    const before = await timeouts();
    for (const isCommitted of [true, false]) {
      const lease = await strategy.acquire(lockRequest('pool'));
      expect(await lease.transaction?.run(timeouts)).not.toEqual(before);
      await lease.extend(60_000);
      if (isCommitted) await lease.transaction?.commit();
      await lease.release();
      expect(await timeouts()).toEqual(before);
    }
  });
});
