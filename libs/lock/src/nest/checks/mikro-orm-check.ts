/** Detects MikroORM setups in which a locked call can't reach the entity manager that a service uses, and so wouldn't flush its changes. */
import { Scope } from '@nestjs/common';
import { HttpAdapterHost, type ModulesContainer } from '@nestjs/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { isManager, type MikroOrm } from '../../data-layers/mikro-orm/mikro-orm-context.js';
import type { LayerSource } from '../../transactions/layers/layer-source.js';

/** The options of `MikroOrmModule`. */
interface ModuleOptions {
  readonly registerRequestContext?: boolean;
  readonly forkOptions?: { readonly useContext?: boolean };
}

/**
 * Installs a check that runs before each locked call with a MikroORM transaction. The check throws if the application's setup would keep
 * the call from flushing its changes, for example because a service injects a fork of the entity manager.
 *
 * @param isUsed - whether any locked method has a transaction
 * @throws {LockConfigurationError} a locked method has a transaction, and all of its calls would throw.
 */
export function checkMikroOrmSetup(
  modules: ModulesContainer,
  orm: MikroOrm,
  source: LayerSource,
  isUsed: boolean,
): void {
  const providers = [...modules.values()].map((module) => [...module.providers.values()]);
  const instances = providers.flat().map(({ instance }): unknown => instance);
  // `MikroOrmModule` provides the ORM, its entity managers and its options in the same module.
  const beside = providers.find((each) => each.some(({ instance }) => instance === orm)) ?? [];
  const options = beside.find(({ token }) => String(token) === OPTIONS_TOKEN)?.instance as
    | ModuleOptions
    | undefined;
  const isScoped =
    options !== undefined && beside.some(({ scope = Scope.DEFAULT }) => scope !== Scope.DEFAULT);
  const isHttp = instances.some((each) => each instanceof HttpAdapterHost && Boolean(each.httpAdapter));
  const hasFork =
    (isScoped && options.forkOptions?.useContext === false) || instances.some((each) => isFork(each, orm));
  // If `MikroOrmModule` has the option `scope`, a locked call must run inside MikroORM's request context. That context is not opened
  // automatically with `registerRequestContext: false`, or without an HTTP server, as in a seed script. The startup can't tell whether such
  // code opens the context itself, so each call is checked.
  const needsContext = isScoped && (options.registerRequestContext === false || !isHttp);
  source.checkCall = () => {
    if (hasFork) throw new LockConfigurationError(FIXED_FORK_MESSAGE);
    if (needsContext && Reflect.get(orm.em.getContext(false) ?? {}, 'global') === true)
      throw new LockConfigurationError(NO_CONTEXT_MESSAGE);
  };
  if (isUsed && hasFork) source.checkCall();
}

/** Whether a provider is a fork of the ORM's entity manager that ignores the request context, and so stays outside a call's transaction. */
function isFork(instance: unknown, { em }: MikroOrm): boolean {
  if (!isManager(instance) || instance.getConnection() !== em.getConnection()) return false;
  // The ORM's own entity manager is no fork. A provider may be a proxy of that manager, so its flag `global` is checked too.
  if (instance === em || Reflect.get(instance, 'global') === true) return false;
  // A fork joins the request context only with `useContext: true`, which is not the default. `Reflect.get` is needed because MikroORM 7
  // declares that property as private.
  return Reflect.get(instance, 'useContext') !== true;
}

const OPTIONS_TOKEN = 'Symbol(mikro-orm-module-options)';

const NO_CONTEXT_MESSAGE =
  "MikroOrmModule has a scope, and this call with transaction: true has no request context. So it can't find its caller's " +
  'entity manager, so changes to its arguments and results would be lost. Remove scope, or run each request and job in RequestContext.create().';

const FIXED_FORK_MESSAGE =
  'A provider is a fork of the entity manager of MikroORM. Unless it has useContext: true, it is outside the transaction of a locked ' +
  'call, which neither flushes nor rolls back its changes. Inject the entity manager of the ORM, and fork it in the service that needs that.';
