import { once } from 'node:events';
import { createServer, type ServerResponse } from 'node:http';
import type { AddressInfo } from 'node:net';
import { sendBuyers } from './buyers.js';
import { startLoadBalancer } from './load-balancer.js';

it.each(['directly', 'through the balancer'])('connects in groups and orders at once, %s', async (way) => {
  let [connected, admitted, mostPending] = [0, 0, 0];
  const orders: { response: ServerResponse; admitted: number }[] = [];
  const shop = createServer((request, response) => {
    request.resume().on('end', () => {
      if (orders.push({ response, admitted }) < 300) return;
      for (const order of orders) order.response.writeHead(201).end('{}');
    });
  });
  shop.on('connection', () => (mostPending = Math.max(mostPending, ++connected - admitted)));
  shop.on('checkContinue', (request, response) => {
    shop.emit('request', request, response);
    setTimeout(() => {
      admitted += 1;
      response.writeContinue();
    }, 50);
  });
  await once(shop.listen(0, '127.0.0.1'), 'listening');
  const url = `http://127.0.0.1:${(shop.address() as AddressInfo).port}`;
  const balancer = await startLoadBalancer([url]);
  const purchases = await sendBuyers(way === 'directly' ? url : balancer.url, 300, () => undefined);
  await balancer.stop();
  shop.close();
  expect(mostPending).toBeLessThan(128);
  expect(orders.map((order) => order.admitted)).toEqual(Array(300).fill(300));
  expect(purchases.map(({ outcome }) => outcome)).toEqual(Array(300).fill('sold'));
});
