import { sharedMariadb } from '../support/servers/shared-server';
import { describeSqlLock } from './describe-sql';

describeSqlLock('MariaDB', sharedMariadb);
