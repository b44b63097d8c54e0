import { describeFaults, describeFaultsOf } from '../describe-faults';
import { typeormMysqlSubject } from '../subjects/typeorm.subject';

describeFaults(typeormMysqlSubject);
describeFaultsOf(typeormMysqlSubject, 'when nothing happens', []);
