import { anyPostgres } from '../../support/typeorm/lock-bench';
import { withPipeline } from '../../support/typeorm/pipeline-mode';
import { transactionCases } from './transaction.cases';

describe("a transaction on PostgreSQL in pg's pipeline mode", () =>
  transactionCases('PostgreSQL', withPipeline(anyPostgres), ({ client }) => client === 'TypeORM'));
