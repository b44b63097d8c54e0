import { readFileSync } from 'node:fs';
import { requireServer } from '../servers/server-package';

it('gets a MySQL that is fully installed', () => {
  expect(readFileSync(requireServer('mysql'), 'utf8')).toBe('whole\n');
});
