import { dealtTo, shareOf } from './twins';

const SETUPS = ['TypeORM', 'Prisma', 'Drizzle', 'Knex'];

function dealWith(SHORT_MATRIX: string) {
  jest.replaceProperty(process, 'env', { ...process.env, SHORT_MATRIX });
  return ['PostgreSQL', 'MariaDB', 'MySQL'].map((database) =>
    dealtTo(database, SETUPS, (setup) => setup === 'TypeORM'),
  );
}

afterEach(() => jest.restoreAllMocks());

it('runs each setup on PostgreSQL and on one twin, with SHORT_MATRIX', () => {
  expect(dealWith('true')).toEqual([SETUPS, ['TypeORM', 'Prisma', 'Knex'], ['TypeORM', 'Drizzle']]);
});

it.each([
  ['true', [['TypeORM', 'Knex'], ['Prisma'], ['Drizzle']]],
  ['', [SETUPS, SETUPS, SETUPS]],
])('shares cases among groups, with SHORT_MATRIX=%s', (SHORT_MATRIX, shares) => {
  jest.replaceProperty(process, 'env', { ...process.env, SHORT_MATRIX });
  expect([0, 1, 2].map((group) => shareOf(SETUPS, group, 3))).toEqual(shares);
});

it('runs the whole matrix without it', () => {
  expect(dealWith('')).toEqual([SETUPS, SETUPS, SETUPS]);
});
