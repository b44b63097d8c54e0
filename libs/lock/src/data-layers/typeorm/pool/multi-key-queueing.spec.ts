import { ConnectionGate } from './connection-gate.js';
import { LaterKeyTurns } from './multi-key-queueing.js';

it('waits for turns only in rising order, so that two carts never wait for each other', async () => {
  const gate = new ConnectionGate(() => 8);
  const names = ['stock:9', 'stock:1', 'stock:8'];
  for (const name of names) gate.tryEnter(name);
  const awaited: string[] = [];
  await new LaterKeyTurns(gate, 'stock:7').take(
    names.map((name) => ({ name })),
    async ({ name }) => awaited.push(name),
  );
  expect(awaited).toEqual(['stock:8', 'stock:9']);
});
