/** The guide to payments, with faults that strike after the provider has paid, and before the application has heard of it. */
import { fork } from 'node:child_process';
import { once } from 'node:events';
import type { ServerResponse } from 'node:http';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { LockError } from 'nestjs-distributed-lock';
import { Client } from 'pg';
import { compiledWorker } from '../support/compiled-worker';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { sharedPostgres, type SharedServer } from '../support/servers/shared-server';
import { TcpProxy } from '../support/tcp-proxy';
import { tablesOf } from './additions';
import { BadDay, FAULTS } from './bad-day';
import { compiled, snippetsOf } from './page';
import { PaymentProvider } from './payment-provider';
import { startPayouts, TTL_MS, type PayoutServer, type Setup } from './payouts-application';

jest.setTimeout(180_000);

const PAGE = 'docs/guides/payments.md';
const [code] = snippetsOf(PAGE).map(compiled);

const PAID_ONCE = { paidCents: 30, balance: 70, payouts: ['paid'] };
const DECLINED = { paidCents: 0, balance: 100, payouts: ['declined'] };
const PENDING = { paidCents: 30, balance: 70, payouts: ['pending'] };

let postgres: SharedServer;
let client: Client;
let provider: PaymentProvider;
let proxy: TcpProxy;
let servers: PayoutServer[];

async function start(setup: Setup, url = postgres.url, waitTime?: number): Promise<PayoutServer> {
  const server = await startPayouts(code, setup, url, waitTime);
  servers.push(server);
  return server;
}

const withdraw = (server: PayoutServer) => server.withdraw(1, 'a', 30);

async function books(): Promise<typeof PAID_ONCE> {
  const { rows } = await client.query<Omit<typeof PAID_ONCE, 'paidCents'>>(
    'SELECT cents AS balance, ARRAY(SELECT status FROM payout) AS payouts FROM balance WHERE account = 1',
  );
  return { paidCents: provider.paidCents, ...rows[0] };
}

/** Makes a withdrawal on a server behind the proxy. It may fail or succeed. */
async function withdrawDuring(setup: Setup, fault: (response: ServerResponse) => unknown): Promise<void> {
  const victim = await start(setup, Object.assign(new URL(postgres.url), { port: proxy.port }).href);
  provider.beforeNextResponse = fault;
  await withdraw(victim).catch(() => undefined);
}

/** Each makes the first attempt of a withdrawal. */
const FIRST_ATTEMPTS: readonly (readonly [string, (setup: Setup) => Promise<void>])[] = [
  ['a cut database connection', (setup) => withdrawDuring(setup, () => proxy.cut())],
  [
    'a killed process',
    async (setup) => {
      const worker = compiledWorker(join(__dirname, 'payouts.worker.ts'));
      const child = fork(worker, [code, JSON.stringify(setup), postgres.url], {
        env: process.env,
        stdio: ['ignore', 'ignore', 'inherit', 'ipc'],
      });
      const exited = once(child, 'exit');
      provider.beforeNextResponse = () => child.kill('SIGKILL') && exited;
      expect(await exited).toEqual([null, 'SIGKILL']);
    },
  ],
  [
    'an outage that is longer than the ttl',
    async (setup) => {
      let outage: Promise<void> | undefined;
      await withdrawDuring(setup, () => {
        proxy.fallSilent();
        outage = sleep(2 * TTL_MS).then(() => proxy.speakAgain());
      });
      await outage;
    },
  ],
];

/** Repeats the withdrawal on another server, as a client would, until it has a result. */
async function retry(setup: Setup): Promise<void> {
  const other = await start(setup);
  const attempt = () =>
    withdraw(other).catch((error: unknown) => {
      if (!(error instanceof LockError)) throw error;
    });
  await eventually('the payout is paid', async () => (await attempt()) === 'paid');
}

beforeAll(async () => {
  postgres = await sharedPostgres();
  client = new Client(postgres.url);
  await client.connect();
  await client.query(tablesOf(PAGE).join(''));
});
beforeEach(async () => {
  const { hostname: host, port } = new URL(postgres.url);
  [provider, proxy, servers] = [new PaymentProvider(), await TcpProxy.open({ host, port: Number(port) }), []];
  process.env['PROVIDER_URL'] = await provider.listen();
  await client.query(
    'DELETE FROM payout; DELETE FROM balance; INSERT INTO balance VALUES (1, 100), (2, 100)',
  );
});
afterEach(async () => {
  for (const server of servers) await server.close();
  provider.close();
  await proxy.close();
});
afterAll(async () => {
  delete process.env['PROVIDER_URL'];
  await client.end();
  await postgres.stop();
});

describe.each<[string, Setup]>([
  ['typeormLock()', { strategy: 'typeormLock' }],
  ['sqlLock()', { strategy: 'sqlLock' }],
  ['a lock without a transaction around it', { strategy: 'sqlLock', around: { transaction: false } }],
])("the guide's withdrawal, with %s,", (_name, setup) => {
  it.each(FIRST_ATTEMPTS)('pays once if it is repeated after %s', async (_fault, firstAttempt) => {
    await firstAttempt(setup);
    expect(await books()).toMatchObject({ paidCents: 30, balance: 70 });
    await retry(setup);
    expect(await books()).toEqual(PAID_ONCE);
  });

  it.each([
    ['paid', PAID_ONCE],
    ['declined', DECLINED],
  ] as const)('is %s once if two servers get it six times', async (decision, expected) => {
    provider.decision = decision;
    const [one, two] = [await start(setup), await start(setup)];
    const results = await Promise.all([one, two, one, two, one, two].map(withdraw));
    expect([results, await books()]).toEqual([Array(6).fill(decision), expected]);
    expect(printed()).not.toContain('uncommitted');
  });
});

describe('the same withdrawal in one transaction', () => {
  const setup: Setup = { strategy: 'typeormLock', around: { transaction: true } };

  it.each(FIRST_ATTEMPTS)('pays twice if it is repeated after %s', async (_fault, firstAttempt) => {
    await firstAttempt(setup);
    await retry(setup);
    expect(await books()).toEqual({ ...PAID_ONCE, paidCents: 60 });
  });
});

describe("the guide's service", () => {
  const setup: Setup = { strategy: 'sqlLock' };

  describe.each([
    ['debit', /^INSERT INTO payout/],
    ['refund', /^UPDATE balance SET cents = cents \+/],
  ])('in the step that stores the %s', (step, write) => {
    // A lock that is busy for the whole call stops it in its first step.
    const faults = FAULTS.filter((fault) => step === 'debit' || fault !== 'a busy lock');

    it.each(faults)('books once if it is repeated after %s', async (fault) => {
      provider.decision = step === 'debit' ? 'paid' : 'declined';
      const badDay = await BadDay.open(postgres.url);
      const victim = await startPayouts(code, setup, badDay.url, 0);
      try {
        const target = { locks: victim.locks, key: 'balance:1', write };
        expect(await badDay.provoke(fault, target, () => withdraw(victim))).toBeInstanceOf(LockError);
      } finally {
        await victim.close();
        await badDay.close();
      }
      expect(await withdraw(await start(setup))).toBe(provider.decision);
      expect(await books()).toEqual(step === 'debit' ? PAID_ONCE : DECLINED);
    });
  });

  it.each<[string, (response: ServerResponse) => unknown]>([
    ['no response', (response) => response.destroy()],
    ['an error page', (response) => response.writeHead(502).end('Bad Gateway')],
    ['an error in JSON', (response) => response.writeHead(409).end('{"error":"in progress"}')],
  ])('keeps the debit after %s, and finishes the payout later', async (_what, respond) => {
    const [one, two] = [await start(setup), await start(setup)];
    provider.beforeNextResponse = respond;
    expect([await withdraw(one), await books()]).toEqual(['pending', PENDING]);
    await Promise.all([one.resumePending(), two.resumePending()]);
    expect(await books()).toEqual(PAID_ONCE);
  });

  it('refunds once if another attempt stores the refusal first', async () => {
    const [one, two] = [await start(setup), await start(setup)];
    provider.decision = 'declined';
    provider.beforeNextResponse = () => withdraw(two);
    expect([await withdraw(one), provider.requests, await books()]).toEqual(['declined', 2, DECLINED]);
  });

  it("doesn't send a payout whose key the provider may have forgotten", async () => {
    const server = await start(setup);
    provider.beforeNextResponse = (response) => response.destroy();
    await withdraw(server);
    await client.query("UPDATE payout SET resend_until = resend_until - interval '24 hours'");
    provider.forgetKeys();
    await server.resumePending();
    expect([await withdraw(server), await books()]).toEqual(['pending', PENDING]);
  });

  it('pays no more than the balance to different requests at once', async () => {
    const [one, two] = [await start(setup), await start(setup)];
    await Promise.allSettled([one, two, one, two, one].map((each, id) => each.withdraw(1, `${id}`, 30)));
    expect(await books()).toEqual({ paidCents: 90, balance: 10, payouts: ['paid', 'paid', 'paid'] });
  });

  it('pays two customers whose requests have the same id', async () => {
    const server = await start(setup);
    await Promise.all([server.withdraw(1, 'a', 30), server.withdraw(2, 'a', 30)]);
    expect(await books()).toEqual({ paidCents: 60, balance: 70, payouts: ['paid', 'paid'] });
  });

  it('rejects an invalid request, and an id that belongs to another amount', async () => {
    const server = await start(setup);
    await withdraw(server);
    for (const [account, request, cents, status] of [
      [1, '', 30, 400],
      [1, 'b', -30, 400],
      [1, 'b', 0.5, 400],
      [1, 'a', 40, 409],
      [3, 'b', 30, 409],
    ] as const)
      await expect(server.withdraw(account, request, cents)).rejects.toMatchObject({ status });
    expect(await books()).toEqual(PAID_ONCE);
  });
});
