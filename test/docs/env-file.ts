import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { ConfigModule } from '@nestjs/config';

/** Imports a page's files while the URLs are only in a `.env` file. Then `ConfigModule` loads that, as it does in `AppModule`. */
export async function withUrlsInEnvFile<T>(importFiles: () => T): Promise<T> {
  const names = ['DATABASE_URL', 'REDIS_URL', 'MONGODB_URL'].filter((name) => name in process.env);
  const folder = mkdtempSync(join(tmpdir(), 'env-'));
  const envFilePath = join(folder, '.env');
  writeFileSync(envFilePath, names.map((name) => `${name}='${process.env[name]}'\n`).join(''));
  for (const name of names) delete process.env[name];
  try {
    const imported = importFiles();
    await ConfigModule.forRoot({ envFilePath });
    return imported;
  } finally {
    rmSync(folder, { recursive: true });
  }
}
