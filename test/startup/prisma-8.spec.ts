/** Prisma 8 has no data layer, so this client has only the members by which the library tells clients apart. */
import { Logger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { LockModule, LockService, memoryLock } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { compileWithHost } from '../support/cls/application';

const client = { contract: {}, execute() {}, transaction() {} };
const adapter = {
  connectionToken: 'CLIENT',
  optionsFactory: () => ({ wrapWithTransaction: jest.fn(), getFallbackInstance: () => client }),
};

describe('a client of Prisma 8', () => {
  it('is named by prismaTransactions()', async () => {
    const app = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock(), transactions: prismaTransactions('CLIENT') })],
      providers: [{ provide: 'CLIENT', useValue: client }],
    }).compile();
    await expect(app.init()).rejects.toThrow('not with Prisma 8');
  });

  it('is named by clsTransactions()', async () => {
    const app = await compileWithHost({ client, adapter }, { transactions: clsTransactions() });
    const call = app.init().then(() => app.get(LockService).run('stock:1', () => 1, { transaction: true }));
    await expect(call).rejects.toThrow('but not Prisma 8');
    await app.close();
  });

  it('gets no warning from clsTransactions({ query })', async () => {
    const warn = jest.spyOn(Logger.prototype, 'warn');
    const transactions = clsTransactions({ query: () => Promise.resolve([]) });
    await (await (await compileWithHost({ client, adapter }, { transactions })).init()).close();
    expect(warn.mock.calls).toEqual([]);
  });
});
