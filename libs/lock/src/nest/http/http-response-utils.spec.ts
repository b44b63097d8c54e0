import { once } from 'node:events';
import { IncomingMessage, ServerResponse } from 'node:http';
import { connect, createServer, type Http2ServerResponse } from 'node:http2';
import { Socket, type AddressInfo } from 'node:net';
import { Readable } from 'node:stream';
import { waitForClose, onHangUp, type HttpResponse } from './http-response-utils.js';

it('notices over HTTP/2 that the client left before', async () => {
  const server = createServer().listen(0, '127.0.0.1');
  await once(server, 'listening');
  const client = connect(`http://127.0.0.1:${(server.address() as AddressInfo).port}`);
  const request = client.request().on('error', () => undefined);
  const [, response] = (await once(server, 'request')) as [unknown, Http2ServerResponse];
  request.destroy();
  await once(response, 'close');

  const hungUp = jest.fn();
  onHangUp(response as unknown as HttpResponse, hungUp);
  expect(hungUp).toHaveBeenCalledTimes(1);
  await waitForClose(response as unknown as HttpResponse);

  client.destroy();
  server.close();
});

it('notices that an answer was sent by an adapter for serverless functions', async () => {
  const response = new ServerResponse(new IncomingMessage(new Socket()));
  const noop = (): void => undefined;
  const write = (_data: unknown, _encoding: unknown, written?: () => void): void => written?.();
  const socket = {
    _writableState: {},
    writable: true,
    on: noop,
    removeListener: noop,
    cork: noop,
    uncork: noop,
  };
  response.assignSocket({ ...socket, write } as unknown as Socket);
  Readable.from(['first', 'second']).pipe(response);
  await waitForClose(response as unknown as HttpResponse);
});
