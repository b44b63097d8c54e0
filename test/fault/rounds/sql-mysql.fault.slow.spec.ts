import { describeFaults } from '../describe-faults';
import { sqlMysqlSubject } from '../subjects/sql.subject';

describeFaults(sqlMysqlSubject);
