import { Logger } from '@nestjs/common';
import { printed } from '../printed';

it.each(['passes', 'fails'])('%s', (end) => {
  Logger.warn(`log of ${end.toUpperCase()}`);
  console.error(`console of ${end.toUpperCase()}`);
  expect(/log of passes/i.test(printed())).toBe(true);
});
