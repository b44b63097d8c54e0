import { FreeHeap } from '../../execution/heap-monitor.js';
import { Backlog } from './backlog.js';

describe('an event in a full heap', () => {
  const event = (key: string) => ({ keys: [key], label: 'Mails.send', options: {} });
  afterEach(() => jest.restoreAllMocks());

  it.each([
    [undefined, 'none'],
    [{ normalize: false }, 'one try'],
  ])('that differs from a waiting one only in case, with the defaults %j, gets %s', (defaults, room) => {
    jest.spyOn(FreeHeap.prototype, 'usedShare').mockReturnValue(1);
    const backlog = new Backlog(defaults);
    for (let waiting = 0; waiting < 20; waiting += 1) backlog.count(event('mail:aB'), 'enough', 1);
    expect(backlog.admissionFor(event('mail:Ab'))).toBe(room);
  });
});
