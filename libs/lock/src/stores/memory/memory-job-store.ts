import type { JobStore, StoredText } from '../../contracts/internal/job-store.js';

/** Keeps the job records of `memoryLock()` in memory. They are lost when the process ends. */
export class MemoryJobStore implements JobStore {
  private readonly texts = new Map<string, string>();

  read(id: string): Promise<StoredText> {
    return Promise.resolve({ text: this.texts.get(id), now: Date.now() });
  }

  list(): Promise<readonly StoredText[]> {
    return Promise.resolve([...this.texts.values()].map((text) => ({ text, now: Date.now() })));
  }

  replace(id: string, expected: string | undefined, text: string | undefined): Promise<boolean> {
    if (this.texts.get(id) !== expected) return Promise.resolve(false);
    if (text === undefined) this.texts.delete(id);
    else this.texts.set(id, text);
    return Promise.resolve(true);
  }
}
