import type { FaultSubject } from './fault-subject';
import { memorySubject } from './memory.subject';
import { quorumOfFiveSubject, quorumSubject } from './quorum.subject';
import {
  redisAheadSubject,
  redisBypassSubject,
  redisCartsSubject,
  redisClusterAheadSubject,
  redisClusterSubject,
  redisIoredis5Subject,
  redisReplicaSubject,
  redisSentinelSubject,
  redisSubject,
} from './redis.subject';
import { sqlMariadbSubject, sqlMysqlSubject, sqlPostgresSubject } from './sql.subject';
import {
  typeormMariadbSubject,
  typeormMysqlSubject,
  typeormPipelineSubject,
  typeormPostgresSubject,
} from './typeorm.subject';

/** All strategies that are tested with faults, by their names for `--strategy`. */
export const FAULT_SUBJECTS: Readonly<Record<string, FaultSubject>> = {
  memory: memorySubject,
  redis: redisSubject,
  bypass: redisBypassSubject,
  ioredis5: redisIoredis5Subject,
  sentinel: redisSentinelSubject,
  'sentinel-replica': redisReplicaSubject,
  cluster: redisClusterSubject,
  carts: redisCartsSubject,
  ahead: redisAheadSubject,
  'cluster-ahead': redisClusterAheadSubject,
  quorum: quorumSubject,
  quorum5: quorumOfFiveSubject,
  postgres: typeormPostgresSubject,
  'postgres-pipeline': typeormPipelineSubject,
  mariadb: typeormMariadbSubject,
  mysql: typeormMysqlSubject,
  'sql-postgres': sqlPostgresSubject,
  'sql-mariadb': sqlMariadbSubject,
  'sql-mysql': sqlMysqlSubject,
};
