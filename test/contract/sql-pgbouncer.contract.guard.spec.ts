import { startPgbouncer } from '../support/servers/pgbouncer-server';
import { sharedPostgres } from '../support/servers/shared-server';
import { describeSqlLock } from './describe-sql';

describeSqlLock('PostgreSQL behind PgBouncer', async () => startPgbouncer((await sharedPostgres()).url));
