import { anyPostgres } from '../support/typeorm/lock-bench';
import { withPipeline } from '../support/typeorm/pipeline-mode';
import { describePrograms } from './generated-programs';

describePrograms("generated programs in pg's pipeline mode", false, {
  databases: [{ database: 'PostgreSQL', start: withPipeline(anyPostgres) }],
  hasSetup: ({ client }) => client === 'TypeORM',
});
