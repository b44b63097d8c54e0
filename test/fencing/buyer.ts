import { type ChildProcess, fork } from 'node:child_process';
import { once } from 'node:events';
import { compiledWorker } from '../support/compiled-worker';
import type { BuyerAnswer, BuyerCommand } from './buyer-command';

const WORKER = compiledWorker(require.resolve('./buyer.worker'));

/** A buyer in a process of its own, which can be stopped in the middle. */
export class Buyer {
  private readonly child: ChildProcess;

  /** @param transactionTtl - the database ends the transaction of a buyer who is silent for this long */
  constructor(addresses: { readonly database: string; readonly redis: string }, transactionTtl = 60_000) {
    this.child = fork(WORKER, [], {
      execArgv: [],
      env: {
        ...process.env,
        BUYER_DATABASE_URL: addresses.database,
        BUYER_REDIS_URL: addresses.redis,
        BUYER_TRANSACTION_TTL: String(transactionTtl),
      },
      stdio: ['ignore', 'ignore', 'inherit', 'ipc'],
    });
  }

  async tell(command: BuyerCommand): Promise<string> {
    const answered = once(this.child, 'message') as Promise<[BuyerAnswer]>;
    this.child.send(command);
    const [{ outcome }] = await answered;
    return outcome;
  }

  stop(): void {
    this.child.kill('SIGSTOP');
  }

  goOn(): void {
    this.child.kill('SIGCONT');
  }

  async end(): Promise<void> {
    if (this.child.exitCode !== null || this.child.signalCode !== null) return;
    const gone = once(this.child, 'exit');
    this.child.kill('SIGKILL');
    await gone;
  }
}
