/** The settings of each kind of strategy, on new servers. */
import type { LockModuleSettings } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import type { ThrowawayServer } from '../support/servers/throwaway-server';
import type { Faults, Scene } from './scene';

export interface Setup {
  readonly settings: LockModuleSettings;
  /** The servers that keep the locks. */
  readonly stores: readonly ThrowawayServer[];
}

export async function withRedisLock(scene: Scene) {
  const redis = await scene.redis();
  return { settings: { strategy: redisLock({ url: redis.url }) }, stores: [redis] };
}

export async function withFencedTransactions(scene: Scene) {
  const { settings, stores } = await withRedisLock(scene);
  await scene.postgres();
  return { settings: { ...settings, transactions: typeormTransactions() }, stores };
}

export async function withTypeormLock(scene: Scene): Promise<Setup> {
  return { settings: { strategy: typeormLock() }, stores: [await scene.postgres()] };
}

async function withSqlLock(scene: Scene): Promise<Setup> {
  const postgres = await scene.postgres({ hasTables: false });
  return { settings: { strategy: sqlLock({ url: postgres.url }) }, stores: [postgres] };
}

async function withQuorumLock(scene: Scene): Promise<Setup> {
  const stores = [await scene.redis(), await scene.redis(), await scene.redis()];
  return { settings: { strategy: quorumLock({ nodes: stores.map(({ url }) => url) }) }, stores };
}

/** The same fault with each kind of strategy. */
export function withEachStrategy(
  title: string,
  fault: (scene: Scene, setup: Setup) => Promise<unknown>,
): Faults {
  const setups = {
    redisLock: withRedisLock,
    typeormLock: withTypeormLock,
    sqlLock: withSqlLock,
    quorumLock: withQuorumLock,
  };
  return Object.fromEntries(
    Object.entries(setups).map(([name, setUp]) => [
      `${title}, with ${name}()`,
      async (scene: Scene) => fault(scene, await setUp(scene)),
    ]),
  );
}
