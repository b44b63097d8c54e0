import { describeQuorumLock } from './describe-quorum';

describeQuorumLock('three masters', 3);
