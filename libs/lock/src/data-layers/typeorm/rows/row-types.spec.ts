import {
  lockedRow,
  type MappedResource,
  type RowId,
  typeormLock,
  withLockedRows,
} from 'nestjs-distributed-lock/typeorm';
import { EntitySchema, type EntityTarget, type ObjectLiteral } from 'typeorm';

class User {
  id!: number;
}

class Wallet {
  user!: User;
  currency!: string;
  place?: { shelf: number };
}

const Counter = new EntitySchema<{ shop: string; year: number }>({ name: 'counter', columns: {} });

it('checks the names in by against their own entity', () => {
  const kept = { wallet: { entity: Wallet, by: ['user', 'currency', 'place.shelf'] } } as const;
  const released: Record<string, MappedResource> = { user: { entity: User, by: String('id') } };
  const factories = [
    typeormLock({ resources: kept }),
    typeormLock({ resources: released }),
    typeormLock({ maxConnections: '2', resources: released['user'] ? { user: User } : {} }),
    typeormLock({ resources: { user: User, counter: { entity: Counter, by: ['shop', 'year'] } } }),
    typeormLock({ resources: { named: { entity: 'Wallet', by: ['any', 'name'] } } }),
    // @ts-expect-error: misspelt.
    typeormLock({ resources: { user: User, wallet: { entity: Wallet, by: ['user', 'curency'] } } }),
    // @ts-expect-error: these belong to the other entity.
    typeormLock({ resources: { ...kept, counter: { entity: Counter, by: ['user', 'currency'] } } }),
  ];
  expect(factories).toEqual(Array(7).fill(expect.any(Function)));
});

it('accepts resources in a constant without as const', () => {
  const resources = { user: User, wallet: { entity: Wallet, by: ['user', 'currency'] } };
  expect(typeormLock({ resources, maxConnections: 20 })).toEqual(expect.any(Function));
});

it('checks the names that lockedRow() is given', async () => {
  const read = () => [
    lockedRow(Wallet, { user: 7, currency: 'EUR' }),
    // @ts-expect-error: misspelt.
    lockedRow(Wallet, { user: 7, curency: 'EUR' }),
  ];
  const rows = withLockedRows((_entity, _id, values) => ({ currency: values?.['currency'] }), read);
  expect(await Promise.all(rows)).toEqual([{ currency: 'EUR' }, { currency: undefined }]);
});

it('keeps the released type of lockedRow() for wrappers and fakes', async () => {
  const idOf = (...[, id]: Parameters<typeof lockedRow>): RowId | undefined => id;
  const fake: typeof lockedRow = <Entity extends ObjectLiteral>(entity: EntityTarget<Entity>, id?: RowId) =>
    Promise.resolve({ id: idOf(entity, id) } as unknown as Entity);
  expect(await fake(User, 7)).toEqual({ id: 7 });
});

it('keeps the released type of the callback of withLockedRows() for one that forwards its arguments', async () => {
  const byId = (_entity: EntityTarget<ObjectLiteral>, id: RowId | undefined) => ({ id });
  const kept: Parameters<typeof withLockedRows>[0] = (...given) => byId(...given);
  const read = () => lockedRow(User, 7);
  const users = [
    withLockedRows((...given) => byId(...given), read),
    withLockedRows(
      jest.fn((...given) => byId(...given)),
      read,
    ),
    withLockedRows(kept, read),
  ];
  expect(await Promise.all(users)).toEqual(Array(3).fill({ id: 7 }));
});
