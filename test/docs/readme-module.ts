import type { ModuleMetadata, Type } from '@nestjs/common';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, memoryLock, type LockModuleOptions } from 'nestjs-distributed-lock';
import { metadataOf } from './additions';

export const README = 'README.md';

/**
 * The README's `AppModule` with the additions of some pages, for tests that call the pages' methods. It has the test's strategy,
 * and a `waitTime` for a busy machine. `pasted-pages.cases.ts` starts the unchanged module.
 *
 * @param load - the `loaderOf` those pages and the README
 */
export function addedToReadme(
  pages: string | readonly string[],
  load: (path: string) => Record<string, unknown>,
  database: string,
  locks: LockModuleOptions,
): ModuleMetadata {
  const { imports, controllers, providers } = metadataOf(pages, load);
  const { Sales, Stock } = load('./sales') as Record<string, Type>;
  const defaults = {
    transaction: locks.transactions !== undefined,
    ...(locks.defaults ?? { waitTime: '1m' }),
  };
  const own = [
    TypeOrmModule.forRoot({ type: 'postgres', url: database, autoLoadEntities: true, synchronize: true }),
    TypeOrmModule.forFeature([Stock]),
    LockModule.forRoot({ strategy: memoryLock(), ...locks, defaults }),
  ];
  return { imports: [...own, ...imports], controllers, providers: [Sales, ...providers] };
}
