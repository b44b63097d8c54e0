import { Global, Logger, Module } from '@nestjs/common';
import { drizzle } from 'drizzle-orm/node-postgres';

function connect() {
  const db = drizzle(process.env['DATABASE_URL'] ?? '');
  // Without these two listeners, a connection that dies ends the process.
  db.$client.on('error', (error) => Logger.warn(error.message, 'Database')); // an idle one
  db.$client.on('connect', (client) => client.on('error', () => {})); // one in use
  return db;
}

const database = { provide: 'DRIZZLE', useFactory: connect };

@Global()
@Module({ providers: [database], exports: [database] })
export class DatabaseModule {}
