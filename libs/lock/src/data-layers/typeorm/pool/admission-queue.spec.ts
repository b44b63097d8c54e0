import { Random } from 'test/support/random';
import { AdmissionQueue } from './admission-queue.js';

it('admits the oldest and the first call in turns, while others give up', () => {
  const [random, admissions] = [new Random(7), new AdmissionQueue()];
  const waiting: { readonly admit: () => void; readonly arrivedAt: number }[] = [];
  const [admitted, expected]: number[][] = [[], []];
  for (let step = 0; step < 2_000 || waiting.length > 0; step += 1) {
    if (step < 2_000 && (waiting.length === 0 || !random.oneIn(3))) {
      const arrivedAt = random.between(0, 1_000) + step / 2_000;
      const admit = () => void admitted.push(arrivedAt);
      waiting.push({ admit, arrivedAt });
      admissions.add(admit, arrivedAt);
    } else if (random.oneIn(3)) {
      const [{ admit }] = waiting.splice(random.between(0, waiting.length - 1), 1);
      expect([admissions.delete(admit), admissions.delete(admit)]).toEqual([true, false]);
    } else {
      const times = waiting.map(({ arrivedAt }) => arrivedAt);
      const next = expected.length % 2 === 0 ? times.indexOf(Math.min(...times)) : 0;
      expected.push(waiting.splice(next, 1)[0].arrivedAt);
      admissions.admitNext();
    }
  }
  expect(admitted).toEqual(expected);
  expect(admissions.size).toBe(0);
});
