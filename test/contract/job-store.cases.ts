import { randomBytes } from 'node:crypto';
import type { JobStore } from '../../libs/lock/src/contracts/internal/job-store';

export const DAY = 86_400_000;

export const newId = (): string => randomBytes(32).toString('hex');

export async function textsIn(store: JobStore): Promise<(string | undefined)[]> {
  return (await store.list()).map(({ text }) => text).sort();
}

/**
 * What every store of job records promises.
 *
 * @param open - returns the store as one more process sees it. It is empty at the start of each test.
 */
export function itKeepsJobRecords(open: () => JobStore): void {
  it('adds, replaces and deletes a text only if it is the expected one', async () => {
    const [one, other, id] = [open(), open(), newId()];
    expect(await one.list()).toEqual([]);
    expect((await one.read(id)).text).toBeUndefined();
    const steps = [
      [undefined, undefined, true, undefined],
      ['a', 'b', false, undefined],
      [undefined, 'a', true, 'a'],
      [undefined, 'b', false, 'a'],
      [undefined, undefined, false, 'a'],
      ['A', 'b', false, 'a'],
      ['a', 'b', true, 'b'],
      ['a', undefined, false, 'b'],
      ['b', undefined, true, undefined],
    ] as const;

    for (const [expected, text, isReplaced, after] of steps) {
      const answer = await one.replace(id, expected, text, 400 * DAY);
      expect([expected, text, answer, (await other.read(id)).text]).toEqual([
        expected,
        text,
        isReplaced,
        after,
      ]);
      expect(await textsIn(other)).toEqual(after === undefined ? [] : [after]);
    }
  });

  it('keeps every text whole, and tells its own time', async () => {
    const store = open();
    const texts = [`{"a":"it's \\" ? $1 :name $$ %27 %"}`, '정산 😀 á\n\0', '='.repeat(100_000)];
    const before = Date.now();

    for (const text of texts) {
      const id = newId();
      await store.replace(id, undefined, `${text}1`, DAY);
      expect(await store.replace(id, `${text}1`, text, DAY)).toBe(true);
    }

    expect(await textsIn(store)).toEqual(texts.sort());
    // The server may be on another machine.
    for (const { now } of [...(await store.list()), await store.read(newId())])
      expect(Math.abs(now - before)).toBeLessThan(600_000);
  });

  it('lets one of several processes replace a text', async () => {
    const [stores, id] = [[open(), open(), open()], newId()];
    let expected: string | undefined;

    for (const round of ['first', 'second']) {
      // On a busy machine, a statement may give up its wait for the row. It has changed nothing then.
      const replace = (store: JobStore, place: number): Promise<boolean> =>
        store.replace(id, expected, `${round} ${place}`, DAY).catch((error: Error) => {
          if (!error.message.includes('lock timeout')) throw error;
          return false;
        });
      const answers = await Promise.all(stores.map(replace));
      expect(answers.filter(Boolean)).toHaveLength(1);
      expected = `${round} ${answers.indexOf(true)}`;
      expect(await textsIn(stores[0])).toEqual([expected]);
    }
  });
}
