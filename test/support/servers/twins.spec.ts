import { dealtTo } from './twins';

const SETUPS = ['TypeORM', 'Prisma', 'Drizzle', 'Knex'];

function dealWith(ONE_TWIN: string) {
  jest.replaceProperty(process, 'env', { ...process.env, ONE_TWIN });
  return ['PostgreSQL', 'MariaDB', 'MySQL'].map((database) =>
    dealtTo(database, SETUPS, (setup) => setup === 'TypeORM'),
  );
}

afterEach(() => jest.restoreAllMocks());

it('runs each set-up on PostgreSQL and on one twin, with ONE_TWIN', () => {
  expect(dealWith('true')).toEqual([SETUPS, ['TypeORM', 'Prisma', 'Knex'], ['TypeORM', 'Drizzle']]);
});

it('runs the whole matrix without it', () => {
  expect(dealWith('')).toEqual([SETUPS, SETUPS, SETUPS]);
});
