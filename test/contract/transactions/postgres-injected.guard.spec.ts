import { isInjected } from '../../support/orms/injected-clients';
import { anyPostgres } from '../../support/typeorm/lock-bench';
import { transactionCases } from './transaction.cases';

describe('a transaction on PostgreSQL', () =>
  transactionCases('PostgreSQL', anyPostgres, ({ client }) => isInjected(client)));
