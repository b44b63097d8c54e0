import { Controller, Injectable, Logger } from '@nestjs/common';
import { Ctx, EventPattern, Payload, type RmqContext } from '@nestjs/microservices';
import type { Channel, Message } from 'amqplib';
import { setTimeout as sleep } from 'node:timers/promises';
import { DistributedLock } from 'nestjs-distributed-lock';
import { Ledger, type Deposit } from './ledger.js';

@Injectable()
export class DepositsService {
  constructor(private readonly ledger: Ledger) {}

  @DistributedLock('account:<deposit.account>', { waitTime: '1m', transaction: true })
  async book(deposit: Deposit): Promise<void> {
    await this.ledger.book(deposit);
  }
}

@Controller()
export class DepositsController {
  constructor(private readonly deposits: DepositsService) {}

  @EventPattern<string>('deposited')
  async deposited(@Payload() deposit: Deposit, @Ctx() context: RmqContext): Promise<void> {
    const channel = context.getChannelRef() as Channel;
    const message = context.getMessage() as Message;
    try {
      await this.deposits.book(deposit);
    } catch (error) {
      Logger.error(error);
      // The event comes again at once, and a store that is down needs time.
      await sleep(1_000);
      return channel.nack(message);
    }
    channel.ack(message);
  }
}
