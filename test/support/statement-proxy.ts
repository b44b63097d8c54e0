import { once } from 'node:events';
import { type AddressInfo, connect, createServer, type Socket } from 'node:net';

/**
 * What happens to a statement. `lose the reply`: the server runs it, and the connection breaks. `fall silent`: the connection
 * swallows it and all that follows. `delay`: the connection breaks, and the server gets it at {@link StatementProxy.deliver}.
 */
export type Mishap = 'lose the reply' | 'fall silent' | 'delay';

/** Every statement that posts a notice names its row. On MariaDB, a message with only COMMIT follows it. */
const NOTICE = "'notice";
const ONLY_COMMIT = /^.{5}COMMIT$/s;

/**
 * A proxy for a database without TLS, which records statements and causes mishaps to chosen ones. It ignores the statements of notices,
 * because a timer sends those at any moment, and they would take a mishap that is meant for the test's call.
 */
export class StatementProxy {
  /** What clients have sent, as text. */
  readonly sent: string[] = [];
  /** The number of connections that clients have opened. */
  opened = 0;
  private readonly server = createServer((near) => this.serve(near));
  private readonly sockets = new Set<Socket>();
  private readonly delayed: (() => Promise<unknown>)[] = [];
  private plan: { pattern: RegExp; mishap: Mishap; times: number } | undefined;

  static async open(url: string): Promise<StatementProxy> {
    const proxy = new StatementProxy(new URL(url));
    await once(proxy.server.listen(0, '127.0.0.1'), 'listening');
    return proxy;
  }

  private constructor(private readonly target: URL) {}

  get url(): string {
    const url = new URL(this.target);
    url.host = `127.0.0.1:${(this.server.address() as AddressInfo).port}`;
    return url.href;
  }

  /** How many of the planned mishaps have not happened yet. */
  get pending(): number {
    return this.plan?.times ?? 0;
  }

  cause(mishap: Mishap, pattern: RegExp, times = 1): void {
    this.plan = { pattern, mishap, times };
  }

  /** Resolves when the server has answered the delayed statements. */
  async deliver(): Promise<void> {
    await Promise.all(this.delayed.splice(0).map((deliver) => deliver()));
  }

  async close(): Promise<void> {
    for (const socket of this.sockets) socket.destroy();
    await once(this.server.close(), 'close');
  }

  private serve(near: Socket): void {
    const far = connect(Number(this.target.port), this.target.hostname);
    let mishap: Mishap | undefined;
    let isNotice = false;
    this.opened += 1;
    for (const socket of [near, far]) this.sockets.add(socket.setNoDelay().on('error', () => undefined));
    near.on('close', () => mishap === 'delay' || far.destroy());
    far.on('close', () => near.end());
    far.on('data', (chunk) => (mishap === undefined ? near.write(chunk) : near.destroy()));
    near.on('data', (chunk) => {
      if (mishap !== undefined) return;
      const { plan } = this;
      const text = chunk.toString('latin1');
      isNotice = text.includes(NOTICE) || (isNotice && ONLY_COMMIT.test(text));
      if (isNotice) return void far.write(chunk);
      this.sent.push(text);
      if (plan !== undefined && plan.times > 0 && plan.pattern.test(text)) {
        plan.times -= 1;
        mishap = plan.mishap;
      }
      if (mishap === 'delay') {
        near.destroy();
        this.delayed.push(() => {
          far.write(chunk);
          return once(far, 'data');
        });
      } else if (mishap !== 'fall silent') far.write(chunk);
    });
  }
}
