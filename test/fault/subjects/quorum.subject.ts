import { type RedisServer, startRedis } from '../../support/servers/redis-server';
import type { StoreFault } from '../fault-schedule';
import type { FaultSubject, OpenSubject } from './fault-subject';
import { OpenRedis } from './redis.subject';

/** Independent masters. Each fault hits a minority of them. */
const quorumOf = (nodes: number): FaultSubject => ({
  name: `quorumLock on ${nodes} nodes`,
  recipe: 'quorum',
  scope: 'shared',
  processes: 3,
  tasks: 3,
  lease: 1_500,
  faults: [
    ...(['kill', 'leave', 'stop', 'delay', 'silence', 'cut', 'restart-keep', 'restart-empty'] as const),
    ...(['pause', 'client-kill', 'client-pause', 'script-flush', 'slow-script'] as const),
  ],
  promises: {
    order: 'none',
    fencing: false,
    deadHolder: 'keeps its lease',
    maxIdleTime: 10_000,
    aftermath: 2_000,
    // Half a lease. The strategy ignores later answers.
    answer: 750,
    // A node that lost a lock grants it again.
    excuses: {
      exclusion: ['restart-empty'],
      orderWhileWaiting: [],
      orderWhileArriving: [],
      longest: 4_000,
    },
  },
  open: async () => new OpenQuorum(await Promise.all(Array.from({ length: nodes }, () => startRedis()))),
});

export const quorumSubject = quorumOf(3);
export const quorumOfFiveSubject = quorumOf(5);

class OpenQuorum implements OpenSubject {
  readonly urls: readonly string[];
  private readonly nodes: readonly OpenRedis[];
  private injected = 0;

  constructor(servers: readonly RedisServer[]) {
    this.nodes = servers.map((server) => new OpenRedis(server));
    this.urls = servers.map(({ url }) => url);
  }

  /** Hits the next minority. */
  async inject(kind: StoreFault, duration: number): Promise<void> {
    const minority = Math.floor((this.nodes.length - 1) / 2);
    const hit = Array.from({ length: minority }, (_, place) => (this.injected + place) % this.nodes.length);
    this.injected += minority;
    await Promise.all(hit.map((place) => this.nodes[place]?.inject(kind, duration)));
  }

  /** Nodes keep held locks only. Locks of killed processes expire. */
  async residue(): Promise<readonly string[]> {
    const left = await Promise.all(this.nodes.map((node) => node.forgotten()));
    return left.flatMap((lines, index) => lines.map((line) => `node ${index + 1}: ${line}`));
  }

  async close(): Promise<void> {
    await Promise.all(this.nodes.map((node) => node.close()));
  }
}
