import { startMysql } from '../../support/servers/mysql-server';
import { canStart } from '../../support/servers/server-package';
import { anyMysql } from '../../support/typeorm/lock-bench';
import { ROLLBACK_ON_TIMEOUT, transactionCases } from './transaction.cases';

const start = () => (canStart('mysql') ? startMysql(ROLLBACK_ON_TIMEOUT) : anyMysql());

describe('a transaction on MySQL', () => transactionCases('MySQL', start));
