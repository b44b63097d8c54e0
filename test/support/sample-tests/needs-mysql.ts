import { readFileSync } from 'node:fs';
import { requireChosen } from '../servers/chosen-databases';
import { canStart, requireServer } from '../servers/server-package';

it('gets a MySQL that is fully installed', () => {
  if (!canStart('mysql')) requireChosen('mysql');
  expect(readFileSync(requireServer('mysql'), 'utf8')).toBe('whole\n');
});
