import { describeFaults } from '../describe-faults';
import { typeormPipelineSubject } from '../subjects/typeorm.subject';

describeFaults(typeormPipelineSubject);
