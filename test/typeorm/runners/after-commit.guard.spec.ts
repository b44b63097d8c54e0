/** Work for after the commit waits for transactions without a callback too, and is dropped with them. */
import { afterCommit } from 'nestjs-distributed-lock';
import type { QueryRunner } from 'typeorm';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../../support/eventually';
import { describeRunners, type Work } from './runner-bench';

/** Writes a row, calls `mail`, and then `end`, which commits the row or rolls it back. */
type Program = (buyer: string, mail: () => void, end: Work) => Promise<unknown>;

describeRunners('afterCommit()', (bench) => {
  async function connected(): Promise<QueryRunner> {
    const runner = bench.source.createQueryRunner();
    await runner.connect();
    return runner;
  }

  const inSubscriber =
    (save: (buyer: string) => Promise<unknown>): Program =>
    (buyer, mail, end) => {
      bench.source.subscribers.splice(0, 1, { afterInsert: () => (mail(), end()) });
      return save(buyer);
    };
  const inRunner: Program = async (buyer, mail, end) =>
    bench.transaction(({ manager }) => bench.write(buyer, manager).then(mail).then(end), await connected());

  it.each<[string, Program]>([
    ['a save(), in its subscriber', inSubscriber((buyer) => bench.source.manager.save('Order', { buyer }))],
    [
      'a save() on a new runner, in its subscriber',
      inSubscriber((buyer) => {
        const runner = bench.source.createQueryRunner();
        return runner.manager.save('Order', { buyer }).finally(() => runner.release());
      }),
    ],
    ['a connected runner', inRunner],
    ['a runner inside a call', (...steps) => bench.call(() => inRunner(...steps).catch(String))],
    [
      'a nested startTransaction() around its call',
      (buyer, mail, end) =>
        bench.transaction((runner) => {
          const work = () => bench.call(() => bench.write(buyer).then(mail), runner).then(end);
          return bench.transaction(work, runner).catch(String);
        }),
    ],
  ])('waits for %s, and is dropped with it', async (_, program) => {
    const mails: string[] = [];
    const mailOf = (buyer: string) => () =>
      afterCommit(async () => {
        const index = mails.push(buyer) - 1;
        mails[index] += ` finds ${String(await bench.stored())}`;
      });
    const early: string[] = [];
    const look = () => bench.stored().then(() => early.push(...mails));
    await program('lost', mailOf('lost'), () => look().then(() => Promise.reject(new RangeError()))).catch(
      String,
    );
    await program('kept', mailOf('kept'), look);
    await eventually('the last mail is sent', () => mails.some((mail) => mail.startsWith('kept finds')));
    expect([early, mails]).toEqual([[], ['kept finds kept']]);
  });

  it('waits for a runner that has begun without connect()', async () => {
    const mails: string[] = [];
    await bench.transaction(async ({ manager }) => {
      afterCommit(() => mails.push('sent'));
      await bench.write('a', manager);
      expect(mails).toEqual([]);
    });
    await eventually('the mail is sent', () => mails.length === 1);
  });

  it('outlives the rollback of such a runner in another branch', async () => {
    const mails: string[] = [];
    const mailed = gate();
    const failing = () => mailed.passed.then(() => Promise.reject(new RangeError()));
    await Promise.allSettled([
      bench.transaction(failing),
      bench.write('a').then(() => (afterCommit(() => mails.push('sent')), mailed.open())),
    ]);
    await eventually('the mail is sent', () => mails.length === 1);
  });
});
