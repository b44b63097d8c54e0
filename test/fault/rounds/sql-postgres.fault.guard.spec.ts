import { describeFaults, describeFaultsOf } from '../describe-faults';
import { sqlPostgresSubject } from '../subjects/sql.subject';

describeFaults(sqlPostgresSubject);
describeFaultsOf(sqlPostgresSubject, 'when nothing happens', []);
