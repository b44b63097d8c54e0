import type { Promises } from '../check-history';
import type { FaultKind, StoreFault } from '../fault-schedule';
import type { Call } from '../history';
import type { RECIPES } from './recipes';

/** A strategy with its store, its faults, and the promises that it keeps under them. */
export interface FaultSubject {
  readonly name: string;
  /** How workers make the strategy. */
  readonly recipe: keyof typeof RECIPES;
  /** Whether processes share the lock. */
  readonly scope: 'process' | 'shared';
  readonly processes: number;
  /** Calls that each process makes at the same time. */
  readonly tasks: number;
  /** Whether each process also takes carts of several keys. The round then has more keys, so that some are free. */
  readonly hasCarts?: boolean;
  /** Milliseconds. Some calls ask for 1.5 times as much. */
  readonly lease: number;
  readonly faults: readonly FaultKind[];
  readonly promises: Promises;
  open(): Promise<OpenSubject>;
}

/** The store of one round. */
export interface OpenSubject {
  /** The addresses of its servers. Each worker has its own proxies to them. */
  readonly urls: readonly string[];
  /** Breaks the store for `duration` milliseconds. Resolves when it works again. */
  inject(kind: StoreFault, duration: number): Promise<void>;
  /** What the store still keeps after all calls, one line each. */
  residue(keys: readonly string[]): Promise<readonly string[]>;
  /** Damage to data that only the lock protects. */
  damage?(calls: readonly Call[]): Promise<readonly Damage[]>;
  close(): Promise<void>;
}

/** Wrong data. */
export interface Damage {
  readonly says: string;
  /** The calls that caused it. */
  readonly calls: readonly Call[];
}
