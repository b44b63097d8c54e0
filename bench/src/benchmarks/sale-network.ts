import type { ThrowawayServer } from '../../../test/support/servers/throwaway-server';
import { TcpRelay } from '../../../test/support/tcp-relay';
import type { Stores } from './sale-shop';

export type Store = Pick<ThrowawayServer, 'host' | 'port'> & { readonly url: string };

/** The proxies between a sale's processes and both stores. They begin without a delay. */
export interface Network {
  readonly stores: Stores;
  /** Sets the delay of each direction. */
  delayBy(milliseconds: number): void;
  close(): Promise<unknown>;
}

export async function openNetwork(database: Store, redis: Store): Promise<Network> {
  const proxies = await Promise.all([TcpRelay.open(database), TcpRelay.open(redis)]);
  const behind = ({ url }: Store, { port }: TcpRelay): string => Object.assign(new URL(url), { port }).href;
  return {
    stores: { database: behind(database, proxies[0]), redis: behind(redis, proxies[1]) },
    delayBy(milliseconds) {
      for (const proxy of proxies) proxy.slowDown(milliseconds === 0 ? undefined : milliseconds);
    },
    close: () => Promise.all(proxies.map((proxy) => proxy.close())),
  };
}
