import { Test, type TestingModule } from '@nestjs/testing';
import { getRepositoryToken } from '@nestjs/typeorm';
import { LockBusyError, LockLostError } from 'nestjs-distributed-lock';
import { LockTestingModule, TestLocks } from 'nestjs-distributed-lock/testing';
import { ReceiptsService } from './receipts.service.js';
import { SoldOutException } from './sold-out.exception.js';
import { StockOrder } from './stock-order.entity.js';
import { Stock } from './stock.entity.js';
import { StockService } from './stock.service.js';

describe('StockService', () => {
  let app: TestingModule;
  let service: StockService;
  let locks: TestLocks;
  let stored: Stock;
  let saveOrder: jest.Mock;
  let sendReceipt: jest.Mock;

  beforeEach(async () => {
    stored = { id: 1, name: 'concert ticket', quantity: 1 };
    saveOrder = jest.fn(async (order: Partial<StockOrder>) => ({ id: 7, ...order }));
    sendReceipt = jest.fn();
    const stocks = {
      // A copy, as from a database: two buyers without a lock would both read the last item.
      findOneBy: async () => ({ ...stored }),
      save: async (stock: Stock) => (stored = stock),
    };
    app = await Test.createTestingModule({
      imports: [LockTestingModule.forTest()], // locks in memory, without transactions
      providers: [
        StockService,
        { provide: getRepositoryToken(Stock), useValue: stocks },
        { provide: getRepositoryToken(StockOrder), useValue: { save: saveOrder } },
        { provide: ReceiptsService, useValue: { send: sendReceipt } },
      ],
    }).compile();
    await app.init();
    service = app.get(StockService);
    locks = app.get(TestLocks);
  });

  afterEach(() => app.close());

  it('sells the last item to only one of two buyers', async () => {
    const [first, second] = [service.order(1, 1), service.order(1, 1)];
    await expect(second).rejects.toThrow(SoldOutException);
    await expect(first).resolves.toEqual({ id: 7, stockId: 1, quantity: 1 });
    expect(stored.quantity).toBe(0);
  });

  it('sells nothing while the lock is busy', async () => {
    locks.makeBusy('stock:1');
    await expect(service.order(1, 1)).rejects.toThrow(LockBusyError);
    expect(stored.quantity).toBe(1);
  });

  it('sends the receipt after it has released the lock', async () => {
    // The call doesn't wait for the work of `afterCommit`, so the test does.
    const heldWhileSending = new Promise((resolve) => {
      sendReceipt.mockImplementation(() => resolve(locks.isHeld('stock:1')));
    });
    const order = await service.order(1, 1);
    expect(await heldWhileSending).toBe(false);
    expect(sendReceipt).toHaveBeenCalledWith(order);
  });

  it('sends no receipt when it loses the lock before the commit', async () => {
    saveOrder.mockImplementation(() => locks.makeLost('stock:1'));
    await expect(service.order(1, 1)).rejects.toThrow(LockLostError);
    expect(sendReceipt).not.toHaveBeenCalled();
  });
});
