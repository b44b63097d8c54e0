import { sharedMysql } from '../support/servers/shared-server';
import { describeTypeormLock } from './describe-typeorm';

describeTypeormLock('MySQL', sharedMysql);
