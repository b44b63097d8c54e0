import { describeFaults, describeFaultsOf } from '../describe-faults';
import { redisClusterSubject } from '../subjects/redis.subject';

describeFaults(redisClusterSubject);
describeFaultsOf(redisClusterSubject, 'when nothing happens', []);
