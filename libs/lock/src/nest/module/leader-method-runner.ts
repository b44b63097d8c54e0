/**
 * Finds the methods with `@Leader` among the providers and controllers, and runs a leader election for each. Such a method has no caller
 * that could receive an error later, so a method that can never become the leader fails the application's startup.
 */
import { once, setMaxListeners } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { type OnApplicationBootstrap, type OnModuleDestroy } from '@nestjs/common';
import type { ModulesContainer } from '@nestjs/core';
import { isObservable } from 'rxjs';
import { resolveLockOptions, type LockDefaults } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { checkKey, printable } from '../../contracts/keys/lock-key.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { Logger } from '../../utils/logger.js';
import {
  LeaderElection,
  noLeadInTransaction,
  type LeaderElectionParts,
  type Candidate,
} from '../../core/service/leader-election.js';
import type { Lease } from '../../core/call/lease.js';
import { labelOf } from '../../core/decorators/method-wrapping.js';
import { leaderMethodsOf, type LeaderMethod } from '../../core/decorators/leader.decorator.js';
import { outsideLocks } from '../../core/context/outside-locks.js';
import { isScheduled } from '../schedules/cron/nest-schedule-adapter.js';
import type { ListedPlace } from './startup-lock-log.js';
import { wrappersOf } from '../setup/provider-discovery.js';

type Methods = Readonly<Record<string | symbol, (signal: AbortSignal, lease: Lease) => unknown>>;

/** Runs a {@link LeaderElection} for each method with `@Leader`, from after all `onModuleInit` hooks until the shutdown begins. */
export class Leaders implements OnApplicationBootstrap, OnModuleDestroy {
  private readonly logger = new Logger('DistributedLock');
  private readonly stop = new AbortController();
  /** The methods whose election has not begun yet. */
  private candidates: Candidate[] = [];

  constructor(
    private readonly app: LeaderElectionParts,
    private readonly modules: ModulesContainer,
  ) {}

  /**
   * Finds and checks the methods with `@Leader`, and returns them for the list of locks in the startup log.
   *
   * @throws {LockConfigurationError} a method could never become the leader.
   */
  prepare(): readonly ListedPlace[] {
    this.candidates = [...instancesWithLeaders(this.modules)].flatMap((instance) =>
      leaderMethodsOf(instance).map((method) => this.candidateOf(instance, method)),
    );
    checkKeysDiffer(this.candidates, this.app.runtime.defaults);
    return this.candidates.map(({ label, key, options }) => {
      const strategy = this.app.strategies.nameFor(key, options.strategy);
      return [label, [{ template: key, resources: [], options: { strategy, transaction: false } }]];
    });
  }

  onApplicationBootstrap(): void {
    // The application may be started inside a lock, such as one for its migrations. Run each leader election outside that lock's async
    // context, or the election would count as a nested call of the lock's holder.
    for (const candidate of this.candidates.splice(0))
      outsideLocks(() => void new LeaderElection(this.app, candidate).run());
  }

  /**
   * Stops all leader elections, and aborts the signal of each `@Leader` method that is running. This doesn't wait, because the shutdown
   * waits for the leaders' locks as it does for all other locks.
   */
  onModuleDestroy(): void {
    this.stop.abort();
  }

  private candidateOf(instance: object, method: LeaderMethod): Candidate {
    const { propertyKey, options, retryDelay } = method;
    const { strategies } = this.app;
    const label = labelOf(instance, propertyKey);
    // The instance is constructed by now, so the key can use its properties, as in `'feed:<this.region>'`.
    const [key = ''] = method.key.resolve(instance, []);
    checkKey(key);
    const strategy = strategies.nameFor(key, options.strategy);
    if (!strategies.names.includes(strategy)) throw unknownStrategyError(label, strategy, strategies.names);
    if (strategies.get(strategy).locksInTransaction === true) throw noLeadInTransaction(label, strategy);
    if (isScheduled(instance, propertyKey)) throw scheduledLeaderError(label);
    return {
      ...{ key, label, template: method.key.template, options, retryDelay },
      signal: this.stop.signal,
      hasCaller: false,
      work: (signal, lease) =>
        this.runTerm(label, signal, () => (instance as Methods)[propertyKey]?.(signal, lease)),
    };
  }

  /**
   * Runs a `@Leader` method for one term, which is one period in which this process is the leader. The term lasts until the signal has
   * aborted and the method has ended, so that the method can clean up before the next leader starts. A method that ignores the signal is
   * given up after `shutdownTimeout`, because it would otherwise keep this process out of all later elections.
   */
  private async runTerm(label: string, signal: AbortSignal, method: () => unknown): Promise<void> {
    // The method may add any number of listeners to the signal during a long term, and Node would warn of a leak above ten.
    setMaxListeners(0, signal);
    const { shutdownTimeout } = this.app.strategies;
    const aborted = once(signal, 'abort');
    const served = new AbortController();
    const run = async (): Promise<void> => {
      if (isObservable(await method())) throw observableResultError(label);
      await aborted;
    };
    const giveUp = async (): Promise<void> => {
      await aborted;
      await sleep(shutdownTimeout, undefined, { signal: served.signal });
      this.logger.warn(
        `${label} still runs ${shutdownTimeout} ms after its signal aborted, so it may run beside the next leader. Return when the signal aborts.`,
      );
    };
    await Promise.race([run(), giveUp()]).finally(() => served.abort());
  }
}

/** The objects that have a method with `@Leader`. The result is a set, because one object can be provided under several tokens. */
function instancesWithLeaders(modules: ModulesContainer): ReadonlySet<object> {
  const instances = new Set<object>();
  for (const wrapper of wrappersOf(modules)) {
    // Skip a `useExisting` alias. It may have a proxy of its own, and the same object would then count twice.
    if (wrapper.isAlias) continue;
    const isSingle = wrapper.isDependencyTreeStatic() && !wrapper.isTransient;
    const owner: unknown = isSingle ? wrapper.instance : wrapper.metatype?.prototype;
    if (typeof owner !== 'object' || owner === null) continue;
    const [method] = leaderMethodsOf(owner);
    if (method === undefined) continue;
    if (!isSingle) throw notSingletonError(labelOf(owner, method.propertyKey), wrapper.isTransient);
    instances.add(owner);
  }
  return instances;
}

/**
 * Throws if two different `@Leader` methods have the same key, because only one of them would ever run. It also throws for two spellings of
 * one key, such as `feed:042` and `feed:42`, which look like two locks but are one. Several instances of the same method may share a key.
 * They compete for it, as several processes do.
 */
function checkKeysDiffer(candidates: readonly Candidate[], defaults: LockDefaults | undefined): void {
  const lockOf = ({ key, options }: Candidate): string =>
    storedKey(key, resolveLockOptions(options, defaults));
  for (const candidate of candidates) {
    const { key, label } = candidate;
    const other = candidates.find(
      (each) => lockOf(each) === lockOf(candidate) && (each.label !== label || each.key !== key),
    );
    if (other === undefined) continue;
    const spelling = other.key === key ? '' : ` (the same lock as "${printable(other.key)}")`;
    throw new LockConfigurationError(
      `${label} and ${other.label} both lead "${printable(key)}"${spelling}, so only one of them would ever run. Give each ` +
        '@Leader its own key, or keep one @Leader method that calls both.',
      { key },
    );
  }
}

function notSingletonError(label: string, isTransient: boolean): LockConfigurationError {
  const made = isTransient
    ? 'is transient, so it has no single instance that could lead'
    : 'is made per request, by its own scope or that of a dependency, so no instance could lead';
  return new LockConfigurationError(
    `${label} has @Leader, but its class ${made}. Move the method to a provider with the default scope.`,
  );
}

function unknownStrategyError(
  label: string,
  strategy: string,
  names: readonly string[],
): LockConfigurationError {
  return new LockConfigurationError(
    `${label} asks for the strategy "${strategy}", and LockModule has "${names.join('", "')}". Use one of them, or add it.`,
    { strategy },
  );
}

function scheduledLeaderError(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has @Leader and a schedule, which would call it in every process. ` +
      'For a scheduled job, use @ExclusiveJob(key) in place of @Leader.',
  );
}

function observableResultError(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} returned an Observable, to which @Leader doesn't subscribe. Subscribe in the method, and unsubscribe when the signal aborts.`,
  );
}
