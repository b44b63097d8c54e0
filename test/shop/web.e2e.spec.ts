import { WEB_CASES } from '../../demo/scenes/strategies';
import { isQuick, webCases } from './web.cases';

webCases(WEB_CASES.filter(isQuick));

it('has a case for every way to oversell, and for every strategy that several servers can share', () => {
  const exact = WEB_CASES.filter(({ expected }) => expected === 'exact');
  const oversold = WEB_CASES.filter(({ expected }) => expected === 'oversold');
  expect(oversold.map(({ strategy, servers }) => `${strategy} ${servers}`)).toEqual([
    'none 1',
    'none 2',
    'memory 2',
  ]);
  expect(exact.map(({ strategy, servers }) => `${strategy} ${servers}`)).toEqual([
    'memory 1',
    'redis 2',
    'quorum 2',
    'sql 2',
    'typeorm 2',
    'redis 2',
    'sql 2',
  ]);
});
