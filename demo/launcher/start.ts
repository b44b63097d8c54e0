/**
 * What `npm start` runs. The application in `src` needs a PostgreSQL, and always locks. This launcher lets it run on any machine:
 *
 * 1. Without POSTGRES_URL, it starts a database that ends with this process.
 * 2. For LOCK_STRATEGY=none or redis, and for the embedded database, it puts stand-ins into the options of `LockModule`.
 * 3. It runs `src/main.ts`.
 */
import { Logger } from '@nestjs/common';
import { ConfigModule } from '@nestjs/config';
import { EnvironmentError, validateEnvironment } from '../../src/config/environment.js';
import { startEmbeddedPostgres } from '../databases/embedded-postgres.js';
import { startThrowawayPostgres } from '../databases/throwaway-postgres.js';
import { readLaunchSettings } from './launch-settings.js';
import { useStandIns } from './stand-ins.js';

const logger = new Logger('Launcher');

async function launch(): Promise<void> {
  await ConfigModule.forRoot(); // adds the variables of `.env` to `process.env`
  const { LOCK_STRATEGY, POSTGRES_URL, POSTGRES_KIND } = readLaunchSettings(process.env);
  const withoutLock = LOCK_STRATEGY === 'none';
  const withoutRedisWait = LOCK_STRATEGY === 'redis';
  const isEmbedded = POSTGRES_KIND === 'embedded';

  process.env.POSTGRES_URL = POSTGRES_URL ?? (await startDatabase(isEmbedded));
  if (withoutLock) process.env.LOCK_STRATEGY = 'memory';
  // The application reads the environment while it is imported, where a mistake could not be caught.
  validateEnvironment(process.env);

  if (withoutLock || withoutRedisWait || isEmbedded) {
    const { AppModule } = await import('../../src/app.module.js');
    useStandIns(AppModule, { withoutLock, withoutRedisWait, withoutTransactions: isEmbedded });
  }
  await import('../../src/main.js');
}

async function startDatabase(isEmbedded: boolean): Promise<string> {
  const { url } = await (isEmbedded ? startEmbeddedPostgres() : startThrowawayPostgres());
  logger.log(
    `POSTGRES_URL is not set: started ${isEmbedded ? 'the embedded PGlite on ' : ''}${url}, whose data is gone at the end`,
  );
  return url;
}

launch().catch((error: unknown) => {
  logger.fatal(error instanceof EnvironmentError ? error.message : error);
  process.exit(1);
});
