import { sharedMysql } from '../support/servers/shared-server';
import { describeSqlLock } from './describe-sql';

describeSqlLock('MySQL', sharedMysql);
