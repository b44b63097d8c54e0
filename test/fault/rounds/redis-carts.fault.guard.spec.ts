import { describeFaults, describeFaultsOf } from '../describe-faults';
import { redisAheadSubject, redisCartsSubject, redisClusterAheadSubject } from '../subjects/redis.subject';

describeFaults(redisCartsSubject);
describeFaults(redisAheadSubject);
describeFaultsOf(redisAheadSubject, 'when connections break', ['cut', 'client-kill', 'silence']);
describeFaults(redisClusterAheadSubject);
