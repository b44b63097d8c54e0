import { describeQuorumLock } from './describe-quorum';

describeQuorumLock('three masters, one of them paused', 3, { away: 1, begin: (master) => master.pause() });
describeQuorumLock('five masters, two of them dead', 5, { away: 2, begin: (master) => master.kill() });
