import { readdirSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { Logger, type Type } from '@nestjs/common';
import { LockModule, LockService, memoryLock } from 'nestjs-distributed-lock';
import { freePort } from '../../demo/databases/free-port';
import { loaderOf, ROOT } from './page';

const LIBRARY = join(ROOT, 'libs/lock/src');

describe('a hot reload as the page shows it', () => {
  type Data = { closing?: Promise<void> };
  type Bootstrap = (root: object, port: number, hot: object) => Promise<void>;

  it('gets the port of an application whose job holds a lock', async () => {
    Logger.overrideLogger(false);
    const bootstrap = loaderOf('docs/troubleshooting.md')('./hot-reload')['bootstrap'] as Bootstrap;
    const job = {
      provide: 'job',
      inject: [LockService],
      useFactory: (locks: LockService) => locks.acquire('job'),
    };
    const root = {
      module: class {} as Type,
      imports: [LockModule.forRoot({ strategy: memoryLock(), shutdownTimeout: 300 })],
      providers: [job],
    };
    const port = await freePort();
    const data: Data = {};
    let dispose: (data: Data) => void = () => undefined;
    const hot = {
      data,
      accept: () => undefined,
      dispose: (callback: typeof dispose) => (dispose = callback),
    };

    await bootstrap(root, port, hot);
    dispose(data);
    await expect(bootstrap(root, port, hot)).resolves.toBeUndefined();
    dispose(data);
    await data.closing;
  });
});

describe('messages of the library', () => {
  it('are quoted as they are by docs/troubleshooting.md', () => {
    const text = readFileSync(join(ROOT, 'docs/troubleshooting.md'), 'utf8');
    const messages = [...text.matchAll(/^## ["`](.+)["`]$/gm)].map(([, message = '']) => message);
    expect(messages.length).toBeGreaterThan(2);
    const sources = readdirSync(LIBRARY, { recursive: true, encoding: 'utf8' })
      .filter((file) => file.endsWith('.ts') && !file.endsWith('.spec.ts'))
      .map((file) => readFileSync(join(LIBRARY, file), 'utf8'))
      .join('\n');
    // The page writes "…", a number, a quoted word or a key where the library fills in a value.
    const parts = messages.flatMap((message) => message.split(/…|[\d.]+|"\w+"|(?:stock:)?<id>/));
    expect(parts.filter((part) => !sources.includes(part.trim()))).toEqual([]);
  });
});
