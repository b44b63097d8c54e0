/**
 * Runs steps of `LockModule` before or after all hooks of their kind in the application.
 *
 * Nest has no hook for that. It orders modules by their `hooksPriority`, if it has that, and by their `distance` from the root. The
 * direction depends on the hook and on its version. So one empty module stands at each end, and both take each step.
 */
import {
  Inject,
  Module,
  type OnApplicationBootstrap,
  type OnApplicationShutdown,
  type OnModuleDestroy,
  type Type,
} from '@nestjs/common';
import { ModulesContainer } from '@nestjs/core';
import { onEachServer } from '../integrations/event-consumers.js';

/** Each step must do nothing the second time. */
export interface FirstHooks {
  /** Before any `onModuleInit` of the application, where locked methods work already. */
  beforeInit(): void;
  /** After all `onModuleInit`, and before leaders, scheduled jobs and requests begin. Failed checks of tables are repeated here. */
  beforeBootstrap(): Promise<void>;
  /** After all `onApplicationBootstrap`. It is called once, and reads the schedules of the jobs. */
  afterBootstrap(): Promise<void>;
  /** Before the application closes anything in `onModuleDestroy`. From here on, no tick or leadership begins. */
  beforeDestroy(): Promise<void>;
  /** After its servers and consumers have closed, and before it closes its databases in `onApplicationShutdown`. Waiting events finish here. */
  beforeShutdown(): Promise<void>;
}

const applications = new WeakMap<ModulesContainer, FirstHooks>();

/** The applications in which the first of the two modules has had its `onApplicationBootstrap`. */
const bootstrapping = new WeakSet<ModulesContainer>();

export function setFirstHooks(modules: ModulesContainer, hooks: FirstHooks): void {
  applications.set(modules, hooks);
  // The consumers of a hybrid application can start before all hooks.
  onEachServer(modules, () => hooks.beforeInit());
}

function moduleAt(rank: number): Type {
  @Module({})
  class LockHooksModule implements OnApplicationBootstrap, OnModuleDestroy, OnApplicationShutdown {
    constructor(@Inject(ModulesContainer) private readonly modules: ModulesContainer) {
      for (const each of modules.values())
        if (each.metatype === LockHooksModule) each.distance = each.hooksPriority = rank;
    }

    onModuleInit(): void {
      applications.get(this.modules)?.beforeInit();
    }

    async onApplicationBootstrap(): Promise<void> {
      const hooks = applications.get(this.modules);
      await hooks?.beforeBootstrap();
      if (bootstrapping.has(this.modules)) await hooks?.afterBootstrap();
      bootstrapping.add(this.modules);
    }

    async onModuleDestroy(): Promise<void> {
      await applications.get(this.modules)?.beforeDestroy();
    }

    async onApplicationShutdown(): Promise<void> {
      await applications.get(this.modules)?.beforeShutdown();
    }
  }
  return LockHooksModule;
}

/** For the imports of `LockModule`. */
export const HOOK_MODULES: readonly Type[] = [moduleAt(-1), moduleAt(Infinity)];
