import { describeFaults } from '../describe-faults';
import { sqlMariadbSubject } from '../subjects/sql.subject';

describeFaults(sqlMariadbSubject);
