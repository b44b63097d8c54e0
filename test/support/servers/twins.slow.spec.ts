import { dealtTo } from './twins';

const SETUPS = ['TypeORM', 'Prisma', 'Drizzle', 'Knex'];

function dealWith(SHORT_MATRIX: string) {
  jest.replaceProperty(process, 'env', { ...process.env, SHORT_MATRIX });
  return ['PostgreSQL', 'MariaDB', 'MySQL'].map((database) =>
    dealtTo(database, SETUPS, (setup) => setup === 'TypeORM'),
  );
}

afterEach(() => jest.restoreAllMocks());

it('runs each set-up on PostgreSQL and on one twin, with SHORT_MATRIX', () => {
  expect(dealWith('true')).toEqual([SETUPS, ['TypeORM', 'Prisma', 'Knex'], ['TypeORM', 'Drizzle']]);
});

it('runs the whole matrix without it', () => {
  expect(dealWith('')).toEqual([SETUPS, SETUPS, SETUPS]);
});
