import { Cluster } from 'ioredis';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { quorumLock, type QuorumLockOptions } from './quorum-lock.js';

const NODES = ['redis://one:6379', 'redis://two:6379', 'redis://three:6379'];

describe('quorumLock', () => {
  it.each<[string, unknown, RegExp]>([
    ['no nodes', {}, /nodes must be an odd number.*at least 3, got 0.*\.env.*forRootAsync/],
    ['one node', { nodes: NODES.slice(0, 1) }, /got 1/],
    ['four nodes', { nodes: [...NODES, 'redis://four'] }, /an odd number.*got 4/],
    ['a URL of something else', { nodes: ['http://one', NODES[1], NODES[2]] }, /nodes\[0\].*redis:\/\//],
    ['a node that is none', { nodes: [NODES[0], null, NODES[2]] }, /nodes\[1\] must be a URL/],
    ['an unknown option', { nodes: NODES, retryCount: 3 }, /no option "retryCount".*retryDelay/],
    ['no pause', { nodes: NODES, retryDelay: 0 }, /retryDelay must be .* from 1 to 60000, got 0/],
    ['a wrong time limit', { nodes: NODES, nodeTimeout: 'soon' }, /nodeTimeout must be .* got 'soon'/],
  ])('rejects %s', (_, options, message) => {
    const build = (): unknown => quorumLock(options as QuorumLockOptions);
    expect(build).toThrow(LockConfigurationError);
    expect(build).toThrow(message);
  });

  it('rejects a Cluster', () => {
    const cluster = new Cluster([{ port: 1 }], { lazyConnect: true });
    const nodes = [cluster, 'redis://two', 'redis://three'] as QuorumLockOptions['nodes'];
    expect(() => quorumLock({ nodes })).toThrow(/nodes\[0\] must be a single master/);
    cluster.disconnect();
  });

  it('keeps the password of a wrong URL out of its error', () => {
    const nodes = ['http://user:secret@one', 'redis://two', 'redis://three'];
    expect(() => quorumLock({ nodes })).toThrow(/^(?!.*secret)/s);
  });
});
