import { Console } from 'node:console';
import { Writable } from 'node:stream';
import { stripVTControlCharacters } from 'node:util';

const CHUNKS = Symbol.for('nestjs-distributed-lock:printed');

/** What the running test has printed so far, through Nest's logger or the console. */
export function printed(): string {
  return (Reflect.get(globalThis, CHUNKS) as string[]).join('');
}

/** Collects what the code in a sandbox prints, in the returned list. Jest gives each sandbox a copy of `process`. */
export function catchPrinted(sandbox: Pick<typeof globalThis, 'console' | 'process'>): string[] {
  const chunks: string[] = [];
  const write = (chunk: Buffer, _encoding: string, done: () => void): void => {
    chunks.push(stripVTControlCharacters(String(chunk)));
    done();
  };
  const [stdout, stderr] = [new Writable({ write }), new Writable({ write })];
  Object.defineProperties(sandbox.process, { stdout: { value: stdout }, stderr: { value: stderr } });
  Object.assign(sandbox, { console: new Console(stdout, stderr), [CHUNKS]: chunks });
  return chunks;
}
