import { checkHistory, type Promises } from './check-history';
import {
  type CallStep,
  type FaultRecord,
  type History,
  historyOf,
  type LockEvent,
  microsecondsOf,
  type Remaining,
} from './history';
import { printViolation } from './round-report';

const PROMISES: Promises = {
  order: 'strict',
  fencing: true,
  deadHolder: 'keeps its lease',
  maxIdleTime: 3_000,
  aftermath: 2_000,
  answer: 1_000,
  excuses: {
    exclusion: [],
    orderWhileWaiting: ['stop', 'stall'],
    orderWhileArriving: ['script-flush'],
    longest: 4_000,
  },
};

describe('the checker', () => {
  let given: GivenHistory;
  beforeEach(() => (given = new GivenHistory()));

  const broken = (promises: Partial<Promises> = {}, end = 20_000): readonly string[] =>
    checkHistory(given.endedAt(end), { ...PROMISES, ...promises }).map(({ broken: promise }) => promise);

  it('accepts a history in which nothing happened', () => {
    expect(broken()).toEqual([]);
  });

  it('accepts holders one after another, with tokens that rise', () => {
    given.invoke('w1', 0).grant(1, 10).release(20);
    given.invoke('w2', 5).arrive(6).grant(21, 11).release(30);
    given.invoke('w1', 7).grant(31, 12).release(40);
    expect(broken()).toEqual([]);
  });

  it('accepts that different keys are held at once', () => {
    given.invoke('w1', 0).grant(1, 10).release(50);
    given.invoke('w2', 0, { key: 'stock:2' }).grant(1, 10).release(50);
    expect(broken()).toEqual([]);
  });

  describe('of exclusion', () => {
    it('rejects two holders at once', () => {
      given.invoke('w1', 0).grant(1, 10).release(50);
      given.invoke('w2', 5).grant(49, 11).release(60);
      expect(broken()).toEqual(['exclusion']);
    });

    it('rejects a third holder beside a long first one', () => {
      given.invoke('w1', 0).grant(1, 10).hold(500, 500).release(900);
      given.invoke('w2', 5, { key: 'stock:2' }).grant(10, 11).release(20);
      given.invoke('w3', 5).grant(800, 12).release(801);
      expect(broken()).toEqual(['exclusion']);
    });

    it('rejects a grant before the lease of a killed holder expires', () => {
      given.invoke('w1', 0).grant(1, 10, 1_000);
      given.fault('kill', 100, 110, 'w1');
      given.invoke('w2', 5).arrive(6).grant(900, 11).release(910);
      expect(broken()).toEqual(['exclusion']);
    });

    it('accepts it if the store notices the death', () => {
      given.invoke('w1', 0).grant(1, 10, 1_000);
      given.fault('kill', 100, 110, 'w1');
      given.invoke('w2', 5).arrive(6).grant(900, 11).release(910);
      expect(broken({ deadHolder: 'is noticed' })).toEqual([]);
    });

    it('accepts two holders after data loss if the first has the longer lease of another call', () => {
      const excuses = { ...PROMISES.excuses, exclusion: ['restart-empty'] };
      given.invoke('w1', 0).grant(1_200, 10, 300);
      given.invoke('w1', 1, { ttl: 1_500, waitTime: 1_000 }).reject(1_001);
      given.invoke('w2', 5).arrive(6).grant(1_400, 11).release(1_410);
      expect(broken({ excuses })).toEqual(['exclusion']);
      given.fault('restart-empty', 400, 450);
      expect(broken({ excuses })).toEqual([]);
    });

    it('rejects a grant before the holder is killed, if the store notices deaths', () => {
      given.invoke('w1', 0).grant(1, 10, 'for ever');
      given.fault('kill', 500, 510, 'w1');
      given.invoke('w2', 5).arrive(6).grant(100, 11, 'for ever').release(400, 'for ever');
      expect(broken({ deadHolder: 'is noticed' })).toEqual(['exclusion']);
    });

    it('rejects a grant only before the lease of a paused holder expires', () => {
      given.invoke('w1', 0).grant(1, 10, 1_000).hold(300, 900).lose(5_000).release(5_001, 0);
      given.fault('stop', 310, 5_000, 'w1');
      given.invoke('w2', 5).arrive(6).grant(1_190, 11).release(1_195);
      expect(broken()).toEqual(['exclusion']);
      given = new GivenHistory();
      given.invoke('w1', 0).grant(1, 10, 1_000).hold(300, 900).lose(5_000).release(5_001, 0);
      given.fault('stop', 310, 5_000, 'w1');
      given.invoke('w2', 5).arrive(6).grant(1_201, 11).release(1_205);
      expect(broken()).toEqual([]);
    });

    it('rejects a grant only before the holder notices its loss', () => {
      given.invoke('w1', 0).grant(1, 10, 1_000).lose(400).release(410, 0);
      given.fault('client-kill', 390, 391);
      given.invoke('w2', 5).arrive(6).grant(399, 11).release(500);
      expect(broken()).toEqual(['exclusion']);
      given = new GivenHistory();
      given.invoke('w1', 0).grant(1, 10, 1_000).lose(400).release(410, 0);
      given.fault('client-kill', 390, 391);
      given.invoke('w2', 5).arrive(6).grant(401, 11).release(500);
      expect(broken()).toEqual([]);
    });

    it('ignores a grant that came too late', () => {
      given.invoke('w1', 0).grant(1, 10).release(50);
      given.invoke('w2', 5).grant(30, 9, 0);
      given.stall('w2', 6, 29);
      expect(broken({ order: 'none' })).toEqual([]);
    });

    it('rejects two holders if one has an endless lease', () => {
      given.invoke('w1', 0).grant(1, 10, 'for ever');
      given.invoke('w2', 5).arrive(6).grant(9_000, 11, 'for ever').release(9_001);
      expect(broken({ fencing: true })).toContain('exclusion');
    });

    it('excuses a fault only for the process and the time that it hit', () => {
      given.invoke('w1', 0).grant(1, 10).release(50);
      given.invoke('w2', 5).grant(40, 11).release(60);
      const excuses = { ...PROMISES.excuses, exclusion: ['cut'] };
      expect(broken({ excuses })).toEqual(['exclusion']);
      given.fault('cut', 30, 35, 'w3');
      given.fault('cut', 100, 135, 'w1');
      expect(broken({ excuses })).toEqual(['exclusion']);
      given.fault('cut', 30, 35, 'w1');
      expect(broken({ excuses })).toEqual([]);
    });
  });

  describe('of exclusion, if a fault excuses it', () => {
    const excuses = { ...PROMISES.excuses, exclusion: ['cut', 'failover'] };

    it('rejects two holders if the fault hit one while it waited', () => {
      given.fault('cut', 100, 101, 'w1');
      given.invoke('w1', 0).grant(10_000, 10).hold(10_500, 1_000).release(11_000);
      given.invoke('w2', 9_000).grant(10_600, 11).release(10_700);
      expect(broken({ excuses, order: 'none', maxIdleTime: 20_000 })).toEqual(['exclusion']);
    });

    it('rejects two holders if the fault hit the second during the first hold', () => {
      given.invoke('w1', 0).grant(1, 10).hold(800, 900).release(1_600);
      given.fault('cut', 500, 501, 'w2');
      given.invoke('w2', 400).grant(1_500, 11).release(1_510);
      expect(broken({ excuses, order: 'none' })).toEqual(['exclusion']);
    });

    it('rejects two holders if the first renewed its lease after the fault', () => {
      given.fault('failover', 2, 3);
      given.invoke('w1', 0).grant(1, 10).hold(1_100, 900).release(1_999);
      given.invoke('w2', 0).grant(1_500, 11).release(1_600);
      expect(broken({ excuses })).toEqual(['exclusion']);
    });

    it('accepts two holders if the fault hit a lease that one of them relied on', () => {
      given.invoke('w1', 0).grant(1, 10).hold(1_100, 900).release(1_999);
      given.fault('failover', 1_200, 1_300);
      given.invoke('w2', 0).grant(1_500, 11).release(1_600);
      expect(broken({ excuses })).toEqual([]);
      given = new GivenHistory();
      given.invoke('w1', 0).grant(900, 10, 150).lose(960).release(961, 0);
      given.fault('cut', 100, 101, 'w1');
      given.invoke('w2', 0).grant(901, 11).release(902);
      expect(broken({ excuses, order: 'none' })).toEqual([]);
    });
  });

  describe('of tokens', () => {
    it('rejects a token that falls', () => {
      given.invoke('w1', 0).grant(1, 10).release(20);
      given.invoke('w2', 5).grant(21, 9).release(30);
      expect(broken()).toEqual(['tokens']);
    });

    it('rejects a token below that of any earlier holder', () => {
      given.invoke('w1', 0).grant(1, 30).release(20);
      given.invoke('w2', 5).grant(21, 31).release(30);
      given.invoke('w3', 6).grant(31, 29).release(40);
      expect(broken()).toEqual(['tokens']);
    });

    it('rejects the same token twice', () => {
      given.invoke('w1', 0).grant(1, 10).release(20);
      given.invoke('w2', 5).grant(21, 10).release(30);
      expect(broken()).toContain('tokens');
    });

    it('rejects the same token for two holders at the same time', () => {
      given.invoke('w1', 0).grant(1, 10).release(20);
      given.invoke('w2', 5).grant(11, 10).release(30);
      given.fault('restart-empty', 5, 10);
      expect(broken({ excuses: { ...PROMISES.excuses, exclusion: ['restart-empty'] } })).toEqual(['tokens']);
    });

    it('rejects a lower token after a restart without data', () => {
      given.invoke('w1', 0).grant(1, 10).release(20);
      given.fault('restart-empty', 25, 30);
      given.invoke('w2', 35).grant(36, 1).release(40);
      expect(broken({ excuses: { ...PROMISES.excuses, exclusion: ['restart-empty'] } })).toEqual(['tokens']);
    });

    it('accepts a lower token only for a grant from before an excusing fault', () => {
      const excuses = { ...PROMISES.excuses, exclusion: ['restart-keep'] };
      given.invoke('w0', 0).grant(1, 8).release(2);
      given.invoke('w1', 5).arrive(6).grant(1_000, 9, 5).lose(1_003).release(1_004, 0);
      given.fault('restart-keep', 10, 200);
      given.invoke('w2', 500).grant(501, 10).release(510);
      expect(broken({ excuses, order: 'none' })).toEqual([]);
      expect(broken({ order: 'none' })).toEqual(['tokens']);
      given = new GivenHistory();
      given.invoke('w0', 0).grant(1, 8).release(2);
      given.invoke('w1', 5).arrive(6).grant(1_000, 7, 5).lose(1_003).release(1_004, 0);
      given.fault('restart-keep', 10, 200);
      expect(broken({ excuses })).toEqual(['tokens']);
    });

    it('accepts the old token of a grant that the old master renewed after a pause', () => {
      const excuses = { ...PROMISES.excuses, exclusion: ['failover'] };
      const begin = (): void => {
        given = new GivenHistory();
        given.fault('failover', 5, 3_000);
        given.invoke('w2', 10).grant(1_400, 7).release(1_410);
        given.invoke('w1', 100).grant(101, 8).release(110);
      };
      begin();
      expect(broken({ excuses, order: 'none' })).toEqual(['tokens']);
      begin();
      given.stall('w2', 20, 1_399);
      expect(broken({ excuses, order: 'none' })).toEqual([]);
    });

    it('rejects a token below that of a holder from before the fault', () => {
      const excuses = { ...PROMISES.excuses, exclusion: ['failover'] };
      given.invoke('w1', 0).grant(1, 1_000).release(20);
      given.fault('failover', 25, 80);
      given.invoke('w2', 15).arrive(16).grant(100, 5).release(110);
      expect(broken({ excuses })).toEqual(['tokens']);
    });

    it.each([
      ['accepts', 'that its grant had reserved during a fail-over', {}],
      ['rejects', 'of another grant', { token: 13 }],
      ['rejects', 'of a call that came after the grant', { invokedAt: 200 }],
      ['rejects', 'of another process than that of the grant', { process: 'w3' }],
      ['rejects', 'if the higher one came after the fail-over', { until: 300 }],
      ['rejects', 'after another fault', { fault: 'cut' }],
    ])('%s a lower token %s', (verdict, _, change) => {
      const usual = { token: 11, invokedAt: 20, process: 'w1', until: 9_000, fault: 'failover' };
      const { token, invokedAt, process, until, fault } = { ...usual, ...change };
      const excuses = { ...PROMISES.excuses, exclusion: ['failover', 'cut'] };
      given.fault(fault, 5, until);
      given.invoke('w1', 10).grant(100, 10).release(4_000);
      given.invoke('w2', 400).grant(401, 500).release(410);
      given.invoke(process, invokedAt).grant(4_001, token).release(4_010);
      expect(broken({ excuses }).includes('tokens')).toBe(verdict === 'rejects');
    });

    it('rejects an old token for a new grant', () => {
      const excuses = { ...PROMISES.excuses, exclusion: ['failover'] };
      given.fault('failover', 10, 900);
      given.invoke('w2', 950).grant(1_000, 100).release(1_010);
      given.invoke('w1', 0).grant(4_000, 3).release(4_010);
      expect(broken({ excuses, order: 'none', maxIdleTime: 10_000 })).toEqual(['tokens']);
    });

    it('rejects a token if the strategy has none', () => {
      given.invoke('w1', 0).grant(1, 10).release(20);
      expect(broken({ fencing: false })).toEqual(['tokens']);
    });
  });

  describe('of order', () => {
    it('rejects a process that serves its later call first', () => {
      given.invoke('w1', 0).grant(100, 11).release(110);
      given.invoke('w1', 1).grant(50, 10).release(60);
      expect(broken()).toEqual(['order']);
      expect(broken({ order: 'process' })).toEqual(['order']);
      expect(broken({ order: 'none' })).toEqual([]);
    });

    it('rejects a call that overtakes a known waiter of another process', () => {
      given.invoke('w1', 0).arrive(5).grant(100, 11).release(110);
      given.invoke('w2', 6).grant(50, 10).release(60);
      expect(broken()).toEqual(['order']);
      expect(broken({ order: 'process' })).toEqual([]);
    });

    it('accepts any order if the order of arrival is unknown', () => {
      given.invoke('w1', 0).arrive(7).grant(100, 11).release(110);
      given.invoke('w2', 6).grant(50, 10).release(60);
      given.invoke('w3', 0).grant(200, 12).release(210);
      given.invoke('w4', 5).grant(150, 11.5).release(160);
      expect(broken({ fencing: false })).not.toContain('order');
    });

    it('rejects a non-waiting call that overtakes the queue', () => {
      given.invoke('w1', 0).arrive(5).grant(100, 11).release(110);
      given.invoke('w2', 6, { waitTime: 0 }).grant(50, 10).release(60);
      expect(broken()).toEqual(['order']);
    });

    it('rejects a call that overtakes a waiter that gives up later', () => {
      given.invoke('w1', 0).arrive(5).reject(10_001);
      given.invoke('w2', 6).grant(50, 10).release(60);
      expect(broken()).toContain('order');
    });

    it('accepts calls that overtake ended or killed waiters', () => {
      given.invoke('w1', 0, { waitTime: 40 }).arrive(5).reject(55);
      given.invoke('w2', 0).arrive(5).abort(45).reject(55, 'ABORTED');
      given.invoke('w3', 0).arrive(5);
      given.fault('kill', 45, 60, 'w3');
      given.invoke('w4', 0).arrive(5).reject(45, 'LOCK_UNAVAILABLE');
      given.fault('cut', 40, 41, 'w4');
      given.invoke('w5', 6).grant(50, 10).release(60);
      expect(broken()).toEqual([]);
    });

    it('excuses only an overtaken waiter that was paused', () => {
      given.invoke('w1', 0).arrive(5).grant(100, 11).release(110);
      given.invoke('w2', 6).grant(50, 10).release(60);
      given.fault('stop', 10, 90, 'w3');
      given.stall('w3', 10, 90);
      expect(broken()).toEqual(['order']);
      given.stall('w1', 10, 90);
      expect(broken()).toEqual([]);
    });

    it('does not excuse the pause of the overtaking call', () => {
      given.invoke('w1', 0).arrive(5).grant(100, 11).release(110);
      given.invoke('w2', 6).grant(50, 10).release(60);
      given.fault('stop', 10, 40, 'w2');
      expect(broken()).toEqual(['order']);
    });

    it('does not excuse a waiter that is forgotten for good', () => {
      given.invoke('w1', 0, { waitTime: 'for ever' }).arrive(5).reject(9_000, 'LOCK_SHUTDOWN');
      given.invoke('w1', 3_900).grant(3_901, 10).release(3_902);
      given.fault('stop', 10, 90, 'w1');
      given.invoke('w2', 4_100).grant(4_101, 11).release(4_102);
      expect(broken()).not.toContain('order');
      given.invoke('w1', 4_100).grant(4_103, 12).release(4_104);
      expect(broken()).toContain('order');
    });

    it('excuses a fault only while the waiter arrives', () => {
      given.invoke('w1', 0).arrive(5).grant(100, 11).release(110);
      given.invoke('w2', 6).grant(50, 10).release(60);
      given.fault('script-flush', 10, 11);
      expect(broken()).toEqual(['order']);
      given.fault('script-flush', 2, 3);
      expect(broken()).toEqual([]);
    });
  });

  describe('of progress', () => {
    it('rejects a call that never ends', () => {
      given.invoke('w1', 0);
      expect(broken()).toEqual(['progress']);
    });

    it('rejects a call that never ends, even with an endless wait time', () => {
      given.invoke('w1', 0, { waitTime: 'for ever' });
      expect(broken()).toEqual(['progress']);
    });

    it('rejects a wait that ends too late', () => {
      given.invoke('w2', 0).grant(0, 1, 'for ever').release(9_000, 'for ever');
      given.invoke('w1', 1, { waitTime: 200 }).reject(5_300);
      expect(broken()).toEqual(['progress']);
      given = new GivenHistory();
      given.invoke('w2', 0).grant(0, 1, 'for ever').release(9_000, 'for ever');
      given.invoke('w1', 1, { waitTime: 200 }).reject(5_100);
      expect(broken()).toEqual([]);
    });

    it('rejects an abort that takes effect too late', () => {
      given.invoke('w2', 0).grant(0, 1, 'for ever').release(9_000, 'for ever');
      given.invoke('w1', 100).abort(500).reject(5_600, 'ABORTED');
      expect(broken()).toEqual(['progress']);
    });

    it('rejects a lock that stays free while a call waits', () => {
      given.invoke('w1', 0).grant(1, 10).release(20);
      given.invoke('w2', 5).arrive(6).grant(3_200, 11).release(3_210);
      expect(broken()).toEqual(['progress']);
    });

    it('accepts a long wait while others hold the lock one after another', () => {
      given.invoke('w1', 0).arrive(1).grant(1, 10).hold(900, 1_000).hold(1_800, 1_000).release(2_700);
      given.invoke('w2', 5).arrive(6).grant(4_000, 11, 1_000).hold(4_900, 1_000).release(5_800);
      given.invoke('w3', 7).arrive(8).grant(7_000, 12).release(7_010);
      expect(broken()).toEqual([]);
    });

    it('ignores the time in which the process or the store was paused', () => {
      given.invoke('w1', 0, { waitTime: 200 }).reject(9_000);
      given.fault('stop', 100, 8_900, 'w1');
      given.invoke('w2', 10_000).grant(18_000, 11).release(18_010);
      given.fault('pause', 10_001, 17_900);
      expect(broken()).toEqual([]);
    });

    it('adds up the time between short faults', () => {
      given.invoke('w1', 0, { waitTime: 200 }).reject(9_000);
      for (let at = 1_000; at < 9_000; at += 2_000) given.fault('script-flush', at, at);
      expect(broken()).toEqual(['progress']);
      given = new GivenHistory();
      given.invoke('w1', 0, { waitTime: 'for ever' }).grant(9_000, 10).release(9_001);
      for (let at = 1_000; at < 9_000; at += 2_000) given.fault('client-kill', at, at + 1);
      expect(broken()).toEqual(['progress']);
    });

    it('does not add up the time between holders', () => {
      given.invoke('w1', 0, { waitTime: 'for ever' }).grant(9_000, 20).release(9_001);
      for (let at = 1_000; at < 9_000; at += 2_000)
        given
          .invoke('w2', at - 900)
          .grant(at, 10 + at / 1_000)
          .release(at + 1);
      expect(broken({ order: 'none', fencing: true })).toEqual([]);
    });

    it('expects nothing of killed processes', () => {
      given.invoke('w1', 0);
      given.fault('kill', 100, 110, 'w1');
      expect(broken()).toEqual([]);
    });
  });

  describe('of renewal', () => {
    it('rejects a lost lock without a fault', () => {
      given.fault('stop', 4_000, 4_010, 'w1');
      given.fault('stop', 5_000, 9_000, 'w2');
      given.invoke('w1', 8_000).grant(8_001, 10).lose(9_000).release(9_010, 0);
      expect(broken()).toEqual(['renewal']);
    });

    it('rejects a lease that expires without telling its holder', () => {
      given.invoke('w1', 0).grant(1, 10).hold(500, 500).hold(1_100, 0).release(1_400, 0);
      given.invoke('w2', 5).arrive(6).grant(1_050, 11).release(1_060);
      expect(broken()).toEqual(['renewal']);
    });

    it('rejects a grant that comes too late', () => {
      given.invoke('w1', 0).grant(5, 10, 0).release(6, 0);
      expect(broken()).toEqual(['renewal']);
    });

    it('does not excuse a loss by a fault before the last renewal', () => {
      given.fault('cut', 100, 101, 'w1');
      given.invoke('w1', 2_000).grant(2_001, 10).hold(4_900, 500).lose(5_400).release(5_410, 0);
      expect(broken()).toEqual(['renewal']);
    });

    it('accepts a grant that a fault delayed beyond its lease', () => {
      given.fault('silence', 10, 2_500, 'w1');
      given.invoke('w1', 0).grant(6_000, 10, 0).lose(6_001).release(6_002, 0);
      given.invoke('w1', 1).grant(7_000, 11, 100).lose(7_101).release(7_102, 0);
      expect(broken({ order: 'none', maxIdleTime: 10_000 })).toEqual([]);
    });

    it('accepts a loss during a fault, or right after it', () => {
      given.invoke('w1', 8_000).grant(8_001, 10).lose(9_000).release(9_010, 0);
      given.stall('w1', 8_300, 8_900);
      given.invoke('w2', 15_000).grant(15_001, 11).lose(16_000).release(16_010, 0);
      given.fault('restart-keep', 14_000, 14_500);
      expect(broken()).toEqual([]);
    });
  });

  describe('of errors', () => {
    it('rejects busy before the wait time is over', () => {
      given.invoke('w1', 0).reject(9_000);
      expect(broken({ maxIdleTime: 10_000 })).toEqual(['errors']);
      given = new GivenHistory();
      given.invoke('w1', 0).reject(10_001);
      expect(broken({ maxIdleTime: 20_000 })).toEqual([]);
    });

    it('rejects busy after an endless wait', () => {
      given.invoke('w1', 0, { waitTime: 'for ever' }).reject(1_000);
      expect(broken()).toEqual(['errors']);
    });

    it('rejects unavailable without a fault nearby', () => {
      given.fault('client-kill', 1_000, 1_001);
      given.fault('cut', 8_000, 8_001, 'w2');
      given.invoke('w1', 7_999).reject(8_010, 'LOCK_UNAVAILABLE');
      expect(broken()).toEqual(['errors']);
    });

    it('accepts unavailable during a fault, or right after it', () => {
      given.fault('cut', 1_000, 1_001, 'w1');
      given.invoke('w1', 0).reject(1_010, 'LOCK_UNAVAILABLE');
      given.invoke('w1', 3_000).reject(3_010, 'LOCK_UNAVAILABLE');
      expect(broken()).toEqual([]);
    });

    it('accepts unavailable only at the end of a short wait', () => {
      given.invoke('w1', 0, { waitTime: 20 }).reject(21, 'LOCK_UNAVAILABLE');
      expect(broken()).toEqual([]);
      given.invoke('w1', 100, { waitTime: 50 }).reject(121, 'LOCK_UNAVAILABLE');
      given.invoke('w1', 200, { waitTime: 0 }).reject(1_199, 'LOCK_UNAVAILABLE');
      expect(broken()).toEqual(['errors']);
      given.invoke('w1', 200, { waitTime: 0 }).reject(900, 'LOCK_UNAVAILABLE');
      given.invoke('w1', 300, { waitTime: 1_000 }).reject(1_300, 'LOCK_UNAVAILABLE');
      expect(broken()).toEqual(['errors', 'errors', 'errors']);
    });

    it('rejects shut down and aborted without a cause', () => {
      given.invoke('w1', 0).reject(10, 'LOCK_SHUTDOWN');
      given.invoke('w1', 20).reject(30, 'ABORTED');
      expect(broken()).toEqual(['errors', 'errors']);
      given = new GivenHistory();
      given.fault('leave', 5, 100, 'w1');
      given.invoke('w1', 0).reject(10, 'LOCK_SHUTDOWN');
      given.invoke('w2', 20).abort(25).reject(30, 'ABORTED');
      expect(broken()).toEqual([]);
    });

    it('does not excuse an error by an old or harmless fault', () => {
      given.fault('cut', 1_000, 1_001, 'w1');
      given.invoke('w1', 900).reject(4_900, 'LOCK_UNAVAILABLE');
      given.fault('script-flush', 7_000, 7_001);
      given.invoke('w1', 7_010).reject(7_020, 'LOCK_UNAVAILABLE');
      given.fault('move-slot', 9_000, 9_001);
      given.invoke('w1', 9_400, { waitTime: 0 }).reject(9_470, 'LOCK_UNAVAILABLE');
      expect(broken({ maxIdleTime: 10_000 })).toEqual(['errors', 'errors', 'errors']);
    });

    it('rejects an error that the lock does not have', () => {
      given.fault('cut', 0, 5, 'w1');
      given.invoke('w1', 0).reject(10, 'undefined is not a function');
      expect(broken()).toEqual(['errors']);
    });
  });

  it('rejects a history that answers a call twice', () => {
    given.invoke('w1', 0).grant(1, 10).release(10).grant(11, 12);
    expect(() => broken()).toThrow('w1.1#1 was answered 2 times.');
    given = new GivenHistory();
    given.invoke('w1', 0).grant(1, 10).reject(10);
    expect(() => broken()).toThrow('w1.1#1 was answered 2 times.');
  });

  it('shows the part of the history that broke a promise', () => {
    given.invoke('w1', 0).grant(1, 10).release(50);
    given.invoke('w2', 5).grant(49, 11).release(60);
    given.fault('script-flush', 30, 31);
    given.invoke('w3', 5_000).grant(5_001, 12).release(5_002);
    const history = given.endedAt(6_000);
    const [violation] = checkHistory(history, PROMISES);
    const shown = violation && printViolation(violation, history);
    expect(shown).toMatch(/^exclusion is broken: w2\.1#1 holds "stock:1" while it is still w1\.1#1's\n/);
    expect(shown).toMatch(/^> +49\.0 w2\.1#1 gets "stock:1" with 11$/m);
    expect(shown).toMatch(/^! +30\.0 script-flush hits the store$/m);
    expect(shown).not.toMatch(/w3/);
  });
});

/** A history that is written by hand. All times are milliseconds. */
class GivenHistory {
  private readonly events: LockEvent[] = [];
  private readonly faults: FaultRecord[] = [];
  private readonly calls = new Map<string, number>();

  /** Begins the next call of a process. */
  invoke(process: string, at: number, more: Partial<Extract<CallStep, { is: 'invoke' }>> = {}): GivenCall {
    const call = (this.calls.get(process) ?? 0) + 1;
    this.calls.set(process, call);
    if (call === 1) this.events.push({ at: 0, process, life: 1, is: 'start' });
    const given = new GivenCall((when, step) =>
      this.events.push({ at: microsecondsOf(when), process, life: 1, call, ...step }),
    );
    given.step(at, { is: 'invoke', key: 'stock:1', waitTime: 10_000, ttl: 1_000, ...more });
    return given;
  }

  fault(kind: string, from: number, until: number, target?: string): this {
    this.faults.push({ kind, target, from: microsecondsOf(from), until: microsecondsOf(until) });
    return this;
  }

  stall(process: string, from: number, until: number): this {
    this.events.push({
      at: microsecondsOf(until),
      process,
      life: 1,
      is: 'stall',
      since: microsecondsOf(from),
    });
    return this;
  }

  endedAt(end: number): History {
    return historyOf(
      [...this.events].sort((one, other) => one.at - other.at),
      this.faults,
      microsecondsOf(end),
    );
  }
}

/** One call of a given history. */
class GivenCall {
  constructor(readonly step: (at: number, step: CallStep) => void) {}

  arrive(at: number): this {
    return this.and(at, { is: 'arrived' });
  }

  abort(at: number): this {
    return this.and(at, { is: 'abort' });
  }

  grant(at: number, token: number | undefined, remaining: Remaining = 1_000): this {
    return this.and(at, { is: 'grant', token, remaining });
  }

  hold(at: number, remaining: Remaining): this {
    return this.and(at, { is: 'hold', remaining });
  }

  lose(at: number): this {
    return this.and(at, { is: 'lost', reason: 'it was not renewed' });
  }

  release(at: number, remaining: Remaining = 500): this {
    return this.and(at, { is: 'release', remaining });
  }

  reject(at: number, code = 'LOCK_BUSY'): this {
    return this.and(at, { is: 'reject', code });
  }

  private and(at: number, step: CallStep): this {
    this.step(at, step);
    return this;
  }
}
