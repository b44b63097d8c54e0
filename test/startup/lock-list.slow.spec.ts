/** The startup's line on the isolation level, with every client. */
import { Logger } from '@nestjs/common';
import { setupsOn, startApplication } from '../programs/one-answer/setups';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

let redis: SharedServer;

beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describeOnDatabases('the startup', (bench, isPostgres) => {
  it.each(setupsOn(isPostgres))('names READ COMMITTED only if $name lowers the level', async (setup) => {
    const log = jest.spyOn(Logger.prototype, 'log');
    const application = await startApplication(setup, { database: bench.server.url, redis: redis.url }, {});
    await application.close();
    const lines = log.mock.calls.filter(([line]) => String(line).includes('READ COMMITTED'));
    log.mockRestore();
    expect(lines).toHaveLength(isPostgres || setup.way === 'alone' ? 0 : 1);
  });
});
