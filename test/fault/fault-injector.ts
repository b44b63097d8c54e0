import { setTimeout as pause } from 'node:timers/promises';
import type { Crew } from './crew';
import { isProcessFault, type PlannedFault } from './fault-schedule';
import { type FaultRecord, moment } from './history';
import type { OpenSubject } from './subjects/fault-subject';

/** Milliseconds that a slow network adds. */
const DELAY = { min: 1, max: 60 };

/** Makes the faults of a schedule happen, and records when they did. */
export class FaultInjector {
  readonly records: FaultRecord[] = [];

  constructor(
    private readonly crew: Crew,
    private readonly subject: OpenSubject,
  ) {}

  /** Resolves when all faults have ended, and killed processes run again. */
  async run(schedule: readonly PlannedFault[], onFault: (fault: PlannedFault) => void): Promise<void> {
    const startedAt = performance.now();
    // A process or server can take long to start again. The next fault that hits it waits until then.
    const last = new Map<string | undefined, Promise<void>>();
    for (const fault of schedule) {
      await pause(fault.at - (performance.now() - startedAt));
      const injected = (last.get(fault.target) ?? Promise.resolve()).then(() => this.inject(fault, onFault));
      // `run` rejects with this error when all faults have ended.
      injected.catch(() => undefined);
      last.set(fault.target, injected);
    }
    await Promise.all(last.values());
  }

  private async inject(fault: PlannedFault, onFault: (fault: PlannedFault) => void): Promise<void> {
    const { kind, target, duration } = fault;
    onFault(fault);
    const from = moment();
    if (!isProcessFault(kind)) await this.subject.inject(kind, duration);
    else if (target !== undefined) await this.hit(target, fault);
    this.records.push({ kind, target, from, until: moment() });
    if (target === undefined || (kind !== 'kill' && kind !== 'leave')) return;
    // The fault ends with the process. Its restart is no fault.
    await pause(duration);
    await this.crew.revive(target);
  }

  private async hit(target: string, { kind, duration }: PlannedFault): Promise<void> {
    const { crew } = this;
    switch (kind) {
      case 'kill':
        return crew.worker(target).kill();
      case 'leave':
        return crew.leave(target);
      case 'stop': {
        const resume = await crew.worker(target).pause();
        await pause(duration);
        return resume();
      }
      case 'delay':
        crew.proxies(target).forEach((proxy) => proxy.slowDown(DELAY));
        await pause(duration);
        return crew.proxies(target).forEach((proxy) => proxy.slowDown(undefined));
      case 'silence':
        crew.proxies(target).forEach((proxy) => proxy.fallSilent());
        await pause(duration);
        return crew.proxies(target).forEach((proxy) => proxy.speakAgain());
      case 'cut':
        return crew.proxies(target).forEach((proxy) => proxy.cut());
    }
  }
}
