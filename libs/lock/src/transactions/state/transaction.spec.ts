import { gate } from '../../testing/strategy-contract/assertions.js';
import type { Level } from './transaction-level.js';
import { Transaction } from './transaction.js';

describe('a transaction', () => {
  it('is not committed if a save() fails while its savepoint is being released', async () => {
    const deferredError = new Error('stored in part');
    let savepoint: Level;
    const send = async (sql: string) =>
      sql.startsWith('RELEASE') && (savepoint.deferredError = deferredError);
    const transaction = new Transaction({ begunBy: 'lock', send }, 'a');
    const work = async () => (savepoint = transaction.level);
    await expect(transaction.complete(() => transaction.inSavepoint(work, work))).rejects.toBe(deferredError);
  });

  it('lets a running query send another one while its commit waits', async () => {
    const transaction = new Transaction({ begunBy: 'application' });
    const sealed = gate();
    const query = (inside: () => Promise<string>) =>
      transaction.query('DELETE FROM a', inside, async () => 'outside');
    const running = query(() => sealed.passed.then(() => query(async () => 'inside')));
    await transaction.complete(async () => undefined).finally(() => sealed.open());
    expect(await running).toBe('inside');
  });
});
