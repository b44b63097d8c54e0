import type { ModuleMetadata, Type } from '@nestjs/common';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, memoryLock, type LockModuleOptions } from 'nestjs-distributed-lock';
import { metadataOf } from './additions';

export const WALK_THROUGH = 'docs/guides/walk-through.md';

/**
 * The walk-through's `AppModule` with the additions of some pages, for tests that call the pages' methods. It has the test's strategy,
 * and a `waitTime` for a busy machine. `pasted-pages.cases.ts` starts the unchanged module.
 *
 * @param load - the `loaderOf` those pages and the walk-through
 */
export function addedToWalkThrough(
  pages: string | readonly string[],
  load: (path: string) => Record<string, unknown>,
  database: string,
  locks: LockModuleOptions,
): ModuleMetadata {
  const { imports, controllers, providers } = metadataOf(pages, load);
  const defaults = {
    transaction: locks.transactions !== undefined,
    ...(locks.defaults ?? { waitTime: '1m' }),
  };
  const own = [
    TypeOrmModule.forRoot({ type: 'postgres', url: database, autoLoadEntities: true, synchronize: true }),
    TypeOrmModule.forFeature([load('./stock.entity')['Stock'] as Type]),
    LockModule.forRoot({ strategy: memoryLock(), ...locks, defaults }),
  ];
  return { imports: [...own, ...imports], controllers, providers };
}
