/** `clsTransactions()` doesn't know Prisma 8. This client has only the members by which the library tells clients apart. */
import { Logger } from '@nestjs/common';
import { LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { compileWithHost } from '../support/cls/application';

const client = { contract: {}, execute() {}, transaction() {} };
const adapter = {
  connectionToken: 'CLIENT',
  optionsFactory: () => ({ wrapWithTransaction: jest.fn(), getFallbackInstance: () => client }),
};

describe('a client of Prisma 8', () => {
  it('is named by clsTransactions()', async () => {
    const app = await compileWithHost({ client, adapter }, { transactions: clsTransactions() });
    const call = app.init().then(() => app.get(LockService).run('stock:1', () => 1, { transaction: true }));
    await expect(call).rejects.toThrow('For Prisma 8, use prismaTransactions()');
    await app.close();
  });

  it('gets no warning from clsTransactions({ query })', async () => {
    const warn = jest.spyOn(Logger.prototype, 'warn');
    const transactions = clsTransactions({ query: () => Promise.resolve([]) });
    await (await (await compileWithHost({ client, adapter }, { transactions })).init()).close();
    expect(warn.mock.calls).toEqual([]);
  });
});
