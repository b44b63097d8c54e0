import { sharedPostgres } from '../support/servers/shared-server';
import { withPipeline } from '../support/typeorm/pipeline-mode';
import { describeTypeormLock } from './describe-typeorm';

describeTypeormLock("PostgreSQL in pg's pipeline mode", withPipeline(sharedPostgres));
