/**
 * Runs steps of `LockModule` before or after all of the application's lifecycle hooks of one kind, such as all `onModuleInit`.
 *
 * Nest has no hook for that. Nest orders modules by their `distance` from the root, and some versions also by `hooksPriority`. The
 * direction of that order depends on the hook and on Nest's version. So this file puts one empty module at each end of the order, and both
 * modules run each step.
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
import { onEachServer } from '../integrations/event-consumer-patches.js';

/**
 * The steps that `LockModule` runs around the application's hooks. A step is called more than once, and must do nothing the second time.
 */
export interface LifecycleSteps {
  /** Runs before any `onModuleInit` of the application, because locked methods must already work in those hooks. */
  beforeInit(): void;
  /**
   * Runs after all `onModuleInit` hooks, and before leaders, scheduled jobs and requests begin. Checks again for the library's tables that
   * were missing, because a hook may have run a migration.
   */
  beforeBootstrap(): Promise<void>;
  /** Runs after all `onApplicationBootstrap` hooks, and reads the schedules of the jobs. Unlike the other steps, it is called only once. */
  afterBootstrap(): Promise<void>;
  /**
   * Runs before the application closes anything in `onModuleDestroy`. From here on, this process starts no scheduled job and becomes no
   * leader.
   */
  beforeDestroy(): Promise<void>;
  /**
   * Runs after the application's servers and consumers have closed, and before the application closes its databases in
   * `onApplicationShutdown`. Events that still wait for their lock finish here.
   */
  beforeShutdown(): Promise<void>;
}

const applications = new WeakMap<ModulesContainer, LifecycleSteps>();

/**
 * The applications whose `onApplicationBootstrap` hooks have begun. This set lets the library run `afterBootstrap` after the last of those
 * hooks.
 *
 * The library adds two empty modules, whose hooks Nest calls first and last. The first hook adds the application to this set. The second
 * hook finds it there, and so knows that it is the last.
 */
const bootstrapping = new WeakSet<ModulesContainer>();

export function setLifecycleSteps(modules: ModulesContainer, hooks: LifecycleSteps): void {
  applications.set(modules, hooks);
  // In a hybrid application, the consumers of a microservice can start before any lifecycle hook has run. So `beforeInit` also runs as soon
  // as a microservice's server exists.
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

/**
 * Two empty modules whose lifecycle hooks Nest calls before and after those of all other modules. `LockModule` imports them, in order to
 * run its own steps first or last.
 */
export const HOOK_MODULES: readonly Type[] = [moduleAt(-1), moduleAt(Infinity)];
