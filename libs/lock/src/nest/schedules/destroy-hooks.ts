/**
 * Ends the claims of an application before any of its own `onModuleDestroy` hooks. Otherwise a server that has closed what its job
 * needs could claim a tick and fail it.
 *
 * Nest has no hook before those, and the hook of a global module such as `LockModule` is the last. It orders modules by their
 * `distance` from the root: Nest 10 begins with the farthest, later versions with the nearest. So one empty module stands at each end.
 */
import { Inject, Module, type OnModuleDestroy, type Type } from '@nestjs/common';
import { ModulesContainer } from '@nestjs/core';
import { jobsOf } from './scheduled-jobs.js';

function hookAt(distance: number): Type<OnModuleDestroy> {
  @Module({})
  class LockJobsModule implements OnModuleDestroy {
    constructor(@Inject(ModulesContainer) private readonly modules: ModulesContainer) {
      for (const each of modules.values()) if (each.metatype === LockJobsModule) each.distance = distance;
    }

    onModuleDestroy(): void {
      jobsOf(this.modules)?.claims.refuse();
    }
  }
  return LockJobsModule;
}

/** For the imports of `LockModule`. */
export const DESTROY_HOOKS: readonly Type<OnModuleDestroy>[] = [hookAt(-1), hookAt(Infinity)];
