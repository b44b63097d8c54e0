import { startMariadb } from '../../support/servers/mariadb-server';
import { canStart } from '../../support/servers/server-package';
import { anyMariadb } from '../../support/typeorm/lock-bench';
import { ROLLBACK_ON_TIMEOUT, transactionCases } from './transaction.cases';

const start = () => (canStart('mariadb') ? startMariadb(ROLLBACK_ON_TIMEOUT) : anyMariadb());

describe('a transaction on MariaDB', () => transactionCases('MariaDB', start));
