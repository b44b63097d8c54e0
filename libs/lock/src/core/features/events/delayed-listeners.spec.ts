import { DelayedListeners } from './delayed-listeners.js';

const SENDER = { kind: 'call', isOver: false, label: 'Imports.run' } as const;

it('refuses more listeners than the heap could run at once, and has room again when their sender has ended', async () => {
  const listeners = new DelayedListeners();
  const end = Promise.withResolvers<void>();
  const refusal = (sender: typeof SENDER) => listeners.refusalOf(sender, 'Imports.listen', 'catalog');
  // Each listener reserves far more memory than it takes here.
  for (let count = 0; count % 1_000 > 0 || refusal(SENDER) === undefined; count += 1)
    listeners.add(end.promise);

  end.resolve();
  await end.promise;
  expect(refusal({ ...SENDER })).toBeUndefined();
});
