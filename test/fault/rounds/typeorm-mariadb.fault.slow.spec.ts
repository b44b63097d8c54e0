import { describeFaults, describeFaultsOf } from '../describe-faults';
import { typeormMariadbSubject } from '../subjects/typeorm.subject';

describeFaults(typeormMariadbSubject);
describeFaultsOf(typeormMariadbSubject, 'when nothing happens', []);
