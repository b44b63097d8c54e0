import { Agent, request, type Server } from 'node:http';
import type { AddressInfo } from 'node:net';
import { json } from 'node:stream/consumers';
import { applyDecorators, Body, Controller, Param, Post, type Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Queue } from 'bullmq';
import { chooseLocking } from './choose-locking';
import type { Session } from './database';
import type { Locking } from './locking';
import { openDatabase } from './open-database';
import type { ApplicationInput } from './setups';

export interface Order {
  readonly items: readonly object[];
}

/** The route's response: the order, and the quantity of its stock. */
export interface Receipt extends Order {
  readonly quantity: number;
}

/** A running Nest application, in which the scenes play. */
export interface Application {
  readonly locking: Locking;
  /** For queries outside a lock. */
  readonly client: Session;
  readonly queue: Queue;
  /** Sends a request to the application's locked route. */
  post(order: Order): Promise<Receipt>;
}

export async function startApplication(input: ApplicationInput): Promise<Application> {
  const database = await openDatabase(input);
  const locking = await chooseLocking(input, database);
  const queue = new Queue('mail', { connection: { url: input.redisUrl } });
  const nest = await NestFactory.create(
    {
      module: class Shop {},
      imports: [...locking.imports],
      controllers: [controllerWith(locking)],
      providers: [database.provider, { provide: Queue, useValue: queue }],
    },
    { logger: false, abortOnError: false },
  );
  await nest.listen(0, '127.0.0.1');
  locking.attach(nest);
  const server = nest.getHttpServer() as Server;
  // The connection stays open while other scenes play.
  server.keepAliveTimeout = 0;
  return { locking, client: database.session, queue, post: posterTo(server.address() as AddressInfo) };
}

function controllerWith(locking: Locking): Type {
  @Controller()
  class OrdersController {
    @Post('orders/:id')
    @applyDecorators(...locking.routeDecorators)
    order(@Param('id') id: string, @Body() { items }: Order): Promise<Receipt> {
      return locking.inRoute(Number(id), async (session) => ({
        items,
        quantity: await session.readQuantity(Number(id)),
      }));
    }
  }
  return OrdersController;
}

function posterTo({ address, port }: AddressInfo): Application['post'] {
  const options = {
    host: address,
    port,
    method: 'POST',
    path: '/orders/0',
    headers: { 'content-type': 'application/json' },
    agent: new Agent({ keepAlive: true }),
  };
  return (order) =>
    new Promise((resolve, reject) => {
      request(options, (response) => resolve(json(response) as Promise<Receipt>))
        .on('error', reject)
        .end(JSON.stringify(order));
    });
}
