import { sharedMariadb } from '../support/servers/shared-server';
import { describeTypeormLock } from './describe-typeorm';

describeTypeormLock('MariaDB', sharedMariadb);
