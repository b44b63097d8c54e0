import { AsyncResource } from 'node:async_hooks';
import { Writable, type Readable } from 'node:stream';
import { pipeline } from 'node:stream/promises';

export async function eachChunk(request: Readable, store: (chunk: Buffer) => Promise<void>): Promise<void> {
  const write = AsyncResource.bind((chunk: Buffer, _encoding: string, done: (error?: Error) => void) => {
    store(chunk).then(() => done(), done);
  });
  await pipeline(request, new Writable({ write }));
}
