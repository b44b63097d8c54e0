/** The providers of `LockModule`, and their injection tokens. */
import type { Provider } from '@nestjs/common';
import { ModulesContainer, ModuleRef } from '@nestjs/core';
import { INTEGRATIONS } from '../../contracts/integrations.js';
import { LockEvents } from '../../contracts/lock-events.js';
import type { StrategyContext } from '../../contracts/lock-strategy.js';
import { LOCK_HOST, LockHost } from '../../core/decorators/lock-host.js';
import {
  LockStrategies,
  LockStrategyProvider,
  STRATEGY_PROVIDER,
} from '../../core/execution/lock-strategy.provider.js';
import { LockRuntime, type LockRuntimeParts } from '../../core/runtime/lock-runtime.js';
import { LockService } from '../../core/service/lock.service.js';
import { LockWatch } from '../../observe/watch/lock-watch.js';
import {
  LOCK_HTTP_OPTIONS,
  DistributedLockExceptionFilter,
} from '../http/distributed-lock-exception.filter.js';
import { TickJobRegistry } from '../schedules/job-registry.js';
import { PendingClaims } from '../schedules/ticks/tick-claims.js';
import { completeProvider } from '../setup/custom-strategy-provider.js';
import { LazyTransactions } from '../setup/lazy-transactions.js';
import {
  checkModuleOptions,
  MODULE_OPTIONS_TOKEN,
  type LockModuleOptions,
  strategyFactories,
} from '../setup/lock-module-options.js';
import { Leaders } from './leader-method-runner.js';
import { type LockTransactions, TRANSACTIONS } from '../../contracts/lock-transactions.js';
import { LockOrderCheck } from '../../core/diagnostics/lock-order-warning.js';
import { isOpenTransaction } from '../../data-layers/known-clients.js';
import { TransactionCoordinator } from '../../transactions/transaction-coordinator.js';
import { StrategyTransactions } from '../setup/strategy-transaction-check.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';

/** The injection token of the module's options after they have been validated and parsed. */
export const CHECKED_OPTIONS = Symbol.for('nestjs-distributed-lock:options');

type Get = StrategyContext['get'];

/** The injection token of a function with which lock strategies and the option `transactions` look up the application's providers. */
export const INSTANCES = Symbol.for('nestjs-distributed-lock:instances');

export const PROVIDERS: Provider[] = [
  {
    provide: CHECKED_OPTIONS,
    useFactory: checkModuleOptions,
    inject: [MODULE_OPTIONS_TOKEN, ModulesContainer],
  },
  {
    provide: INTEGRATIONS,
    useFactory: ({ integrations = {} }: LockModuleOptions) => integrations,
    inject: [CHECKED_OPTIONS],
  },
  { provide: LOCK_HOST, useClass: LockHost },
  { provide: LockEvents, useClass: LockEvents },
  { provide: INSTANCES, useFactory: createProviderLookup, inject: [ModuleRef] },
  {
    provide: LockStrategies,
    useFactory: (options: LockModuleOptions, resolve: Get) => {
      const { shutdownTimeout } = options;
      return new LockStrategies({ factories: strategyFactories(options), resolve, shutdownTimeout });
    },
    inject: [CHECKED_OPTIONS, INSTANCES],
  },
  // An application can replace this provider in `extraProviders`. The strategies themselves are unaffected, as `LockStrategies` owns them.
  LockStrategyProvider,
  {
    provide: STRATEGY_PROVIDER,
    useFactory: completeProvider,
    inject: [LockStrategyProvider, LockStrategies],
  },
  {
    provide: LOCK_HTTP_OPTIONS,
    useFactory: ({ http = {} }: LockModuleOptions) => http,
    inject: [CHECKED_OPTIONS],
  },
  { provide: DistributedLockExceptionFilter, useClass: DistributedLockExceptionFilter },
  {
    provide: TRANSACTIONS,
    useFactory: ({ transactions }: LockModuleOptions, get: Get) =>
      transactions && new LazyTransactions(() => transactions({ strategy: 'transactions', get })),
    inject: [CHECKED_OPTIONS, INSTANCES],
  },
  {
    provide: LockRuntime,
    useFactory: createRuntime,
    inject: [STRATEGY_PROVIDER, LockEvents, CHECKED_OPTIONS, TRANSACTIONS],
  },
  {
    provide: LockWatch,
    useFactory: ({ calls }: LockRuntime, strategies: LockStrategyProvider, jobs: TickJobRegistry) =>
      new LockWatch({ calls, strategies, ownJobs: () => jobs.summaries() }),
    inject: [LockRuntime, STRATEGY_PROVIDER, TickJobRegistry],
  },
  {
    provide: TickJobRegistry,
    useFactory: (
      runtime: LockRuntime,
      strategies: LockStrategyProvider,
      events: LockEvents,
      modules: ModulesContainer,
      { defaults }: LockModuleOptions,
    ) => new TickJobRegistry({ runtime, strategies, events, modules, defaults, claims: new PendingClaims() }),
    inject: [LockRuntime, STRATEGY_PROVIDER, LockEvents, ModulesContainer, CHECKED_OPTIONS],
  },
  {
    provide: LockService,
    useFactory: (
      runtime: LockRuntime,
      strategies: LockStrategyProvider,
      events: LockEvents,
      watch: LockWatch,
      jobs: TickJobRegistry,
    ) => new LockService({ runtime, strategies, events, jobs, list: (options) => watch.list(options) }),
    inject: [LockRuntime, STRATEGY_PROVIDER, LockEvents, LockWatch, TickJobRegistry],
  },
  {
    provide: Leaders,
    useFactory: (
      runtime: LockRuntime,
      strategies: LockStrategyProvider,
      events: LockEvents,
      modules: ModulesContainer,
    ) => new Leaders({ runtime, strategies, events }, modules),
    inject: [LockRuntime, STRATEGY_PROVIDER, LockEvents, ModulesContainer],
  },
];

export function createRuntime(
  strategies: LockStrategyProvider,
  events: LockEvents,
  options: LockModuleOptions,
  transactions?: LockTransactions,
  implicitTransaction?: LockRuntimeParts['implicitTransaction'],
): LockRuntime {
  const { defaults, instrumentation } = options;
  const strategyTransactions = new StrategyTransactions(options, strategies);
  const order = isProduction() ? undefined : new LockOrderCheck();
  const coordinator = new TransactionCoordinator(transactions, (arg) =>
    isOpenTransaction(arg, options.integrations),
  );
  return new LockRuntime({
    strategies,
    events,
    defaults,
    coordinator,
    instrumentation,
    order,
    implicitTransaction: (call, resolved) =>
      strategyTransactions.covers(call.keys, resolved)
        ? (implicitTransaction?.(call, { ...resolved, transaction: false }) ?? false)
        : implicitTransaction?.(call, resolved),
  });
}

function createProviderLookup(moduleRef: ModuleRef): Get {
  return <T>(token: unknown): T => {
    let instance: T | undefined;
    try {
      instance = moduleRef.get<T>(token as string, { strict: false });
    } catch (cause) {
      throw new LockConfigurationError(
        `A lock strategy needs ${nameOf(token)}, which no module of the application provides. Import the module that does.`,
        { cause },
      );
    }
    if (instance !== undefined && instance !== null) return instance;
    // The provider's async factory has not finished yet. The next locked call looks the provider up again.
    throw new LockConfigurationError(
      `A lock strategy needs ${nameOf(token)}, which is still being made. Call locked methods from onModuleInit at the earliest.`,
    );
  };
}

export function isProduction(): boolean {
  return process.env['NODE_ENV'] === 'production';
}

export function nameOf(token: unknown): string {
  return typeof token === 'function' ? token.name : String(token);
}
