import { once } from 'node:events';
import { Controller, Injectable, Module, type INestApplication } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { CommandHandler, CqrsModule, EventBus, Saga } from '@nestjs/cqrs';
import { ClientTCP, MessagePattern } from '@nestjs/microservices';
import { WsAdapter } from '@nestjs/platform-ws';
import { ScheduleModule, Timeout } from '@nestjs/schedule';
import { SubscribeMessage, WebSocketGateway, type WsResponse } from '@nestjs/websockets';
import { DistributedLock, LockModule, memoryLock, LockService } from 'nestjs-distributed-lock';
import { map, type Observable } from 'rxjs';
import { WebSocket } from 'ws';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { freePort } from '../../demo/databases/free-port';

/** What docs/edge-cases/events.md advises for methods that are not event handlers. */
const ADVICE = { waitTime: '10m' } as const;
const handled: string[] = [];

class Book {}

@CommandHandler(Book)
class BookHandler {
  @DistributedLock('room:hall', ADVICE)
  async execute(): Promise<void> {
    handled.push('command');
  }
}

@Injectable()
class Background {
  @Saga()
  readonly saga = (events: Observable<unknown>): Observable<Book> => events.pipe(map(() => new Book()));

  @Timeout(0)
  @DistributedLock('room:hall', { ...ADVICE, holdAtLeast: 0 })
  async warmUp(): Promise<void> {
    handled.push('timeout');
  }
}

@Controller()
class Messages {
  @MessagePattern<string>('book')
  @DistributedLock('room:hall', ADVICE)
  async book(): Promise<void> {
    handled.push('message');
  }
}

@WebSocketGateway()
class Rooms {
  @DistributedLock('room:<1.headers.room>')
  async handleConnection(_client: unknown, _request: { headers: { room: string } }): Promise<void> {
    handled.push('joined');
  }

  @DistributedLock('room:hall')
  async handleDisconnect(): Promise<void> {
    handled.push('left');
  }

  @SubscribeMessage('ping')
  ping(): WsResponse<string> {
    return { event: 'pong', data: '' };
  }
}

@Module({
  imports: [LockModule.forRoot({ strategy: memoryLock() }), CqrsModule.forRoot(), ScheduleModule.forRoot()],
  controllers: [Messages],
  providers: [BookHandler, Background, Rooms],
})
class App {}

describe('work without a caller', () => {
  let app: INestApplication;

  beforeEach(async () => {
    handled.length = 0;
    app = await NestFactory.create(App, { abortOnError: false });
    app.useWebSocketAdapter(new WsAdapter(app));
  });
  afterEach(() => app.close());

  it('loses nothing in a backlog that outlasts the usual waitTime', async () => {
    const locks = app.get(LockService);
    const lease = await locks.acquire('room:hall');
    const port = await freePort();
    app.connectMicroservice({ options: { host: '127.0.0.1', port } });
    await app.startAllMicroservices();
    await app.listen(0, '127.0.0.1');
    const client = new ClientTCP({ host: '127.0.0.1', port });
    client.emit('book', {});
    app.get(EventBus).publish(new (class Ordered {})());
    const socket = new WebSocket(await app.getUrl(), { headers: { room: 'hall' } });
    await once(socket, 'open');
    socket.send(JSON.stringify({ event: 'ping' }));
    await once(socket, 'message');
    socket.close();
    await eventually('all wait', async () => (await locks.inspect('room:hall')).waiters.length === 5);
    client.close();

    await expect(locks.acquire('room:hall')).rejects.toMatchObject({ code: 'LOCK_BUSY' });
    await lease.release();
    await locks.run('room:hall', () => undefined, ADVICE);
    expect(handled.toSorted()).toEqual(['command', 'joined', 'left', 'message', 'timeout']);
  });

  it('disconnects a client whose handleConnection has no valid key', async () => {
    await app.listen(0, '127.0.0.1');
    const [code] = (await once(new WebSocket(await app.getUrl()), 'close')) as [number];

    expect(code).toBe(1013);
    expect(printed()).toContain('Rooms.handleConnection dropped an event. LockKeyError');
  });
});
