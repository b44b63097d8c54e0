import { describeEveryFault } from './describe-every-fault';

describeEveryFault('MariaDB');
