import type { INestApplication, Type } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';

interface Hot {
  readonly data?: { closing?: Promise<void> };
  accept(): void;
  dispose(callback: (data: { closing?: Promise<void> }) => void): void;
}

// In main.ts: void bootstrap(AppModule, 3000, module.hot);
export async function bootstrap(root: Type, port: number, hot?: Hot): Promise<void> {
  const start = async (): Promise<INestApplication> => {
    await hot?.data?.closing;
    const app = await NestFactory.create(root);
    await app.listen(port, '127.0.0.1');
    return app;
  };
  const starting = start();
  // At once, because the next reload may come while this one waits.
  hot?.accept();
  hot?.dispose((data) => (data.closing = starting.then((app) => app.close())));
  await starting;
}
