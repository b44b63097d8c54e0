import { describeFaults } from '../describe-faults';
import { redisReplicaSubject, redisSentinelSubject } from '../subjects/redis.subject';

describeFaults(redisSentinelSubject);
describeFaults(redisReplicaSubject);
