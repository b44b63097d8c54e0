import { join } from 'node:path';
import { type NodeVersion, nodeVersions } from '../../../test/package/node-versions';

/** The targets for processor time hold on this version. Before it, any `AsyncLocalStorage` slows down all promises of a process. */
export const GOAL_NODE = 'Node 24';

/** The running Node, and {@link GOAL_NODE} if that is another one. */
export async function measuredNodes(): Promise<readonly NodeVersion[]> {
  const [own, ...others] = await nodeVersions(join(__dirname, '../../../../node_modules/.cache/nodes'));
  return [own, ...others.filter(({ name }) => name === GOAL_NODE)];
}
