import { describeEveryFault } from './describe-every-fault';

describeEveryFault('PostgreSQL');
