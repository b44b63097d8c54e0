import { startMysql } from '../../support/servers/mysql-server';
import { isInstalled } from '../../support/servers/server-package';
import { anyMysql } from '../../support/typeorm/lock-bench';
import { ROLLBACK_ON_TIMEOUT, transactionCases } from './transaction.cases';

const start = () => (isInstalled('mysql') ? startMysql(ROLLBACK_ON_TIMEOUT) : anyMysql());

describe('a transaction on MySQL', () => transactionCases('MySQL', start));
