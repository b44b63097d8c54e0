/** The entities of the generated programs, and the rows with which each program begins. */
import { Collection, EntitySchema } from '@mikro-orm/core';

export class Row {
  id!: number;
  count = 0;
}

export class Tag extends Row {
  users = new Collection<User>(this);
}

export class Profile extends Row {
  user?: User | null;
}

export class User extends Row {
  settings = { marks: [0] };
  profile: Profile | null = null;
  tags = new Collection<Tag>(this);
}

export class Order extends Row {
  version!: number;
  user: User | null = null;
  items = new Collection<Item>(this);
  links = new Collection<Link>(this);
}

/** Its key contains its owner, so it loses that key as an orphan. */
export class Link {
  order!: Order;
  place!: number;
}

export class Item extends Row {
  order!: Order;
}

export const CLASSES = { user: User, tag: Tag, profile: Profile, order: Order, item: Item };
export type Kind = keyof typeof CLASSES;
export type Entity<K extends Kind> = InstanceType<(typeof CLASSES)[K]>;

const row = () =>
  ({ id: { type: 'integer', primary: true, autoincrement: false }, count: { type: 'integer' } }) as const;

export const schemas = () => [
  new EntitySchema({
    class: Tag,
    tableName: 'tags',
    properties: { ...row(), users: { kind: 'm:n', entity: () => User, mappedBy: 'tags' } },
  }),
  new EntitySchema({
    class: Profile,
    tableName: 'profiles',
    properties: { ...row(), user: { kind: '1:1', entity: () => User, mappedBy: 'profile', nullable: true } },
  }),
  new EntitySchema({
    class: User,
    tableName: 'users',
    properties: {
      ...row(),
      settings: { type: 'json' },
      profile: { kind: '1:1', entity: () => Profile, owner: true, inversedBy: 'user', nullable: true },
      tags: { kind: 'm:n', entity: () => Tag, owner: true, inversedBy: 'users', pivotTable: 'users_tags' },
    },
  }),
  new EntitySchema({
    class: Order,
    tableName: 'orders',
    properties: {
      ...row(),
      version: { type: 'integer', version: true },
      user: { kind: 'm:1', entity: () => User, nullable: true },
      items: { kind: '1:m', entity: () => Item, mappedBy: 'order', orphanRemoval: true },
      links: { kind: '1:m', entity: () => Link, mappedBy: 'order', orphanRemoval: true },
    },
  }),
  new EntitySchema({
    class: Link,
    tableName: 'links',
    properties: {
      order: { kind: 'm:1', entity: () => Order, primary: true },
      place: { type: 'integer', primary: true },
    },
  }),
  new EntitySchema({
    class: Item,
    tableName: 'items',
    properties: { ...row(), order: { kind: 'm:1', entity: () => Order } },
  }),
];

/** Each table comes after those that it refers to. Each kind has the ids 1 and 2. */
export const ROWS = {
  tags: '(id, count) VALUES (1, 0), (2, 0)',
  profiles: '(id, count) VALUES (1, 0), (2, 0)',
  users: `(id, count, settings, profile_id) VALUES (1, 0, '{"marks":[0]}', 1), (2, 0, '{"marks":[0]}', NULL)`,
  users_tags: '(user_id, tag_id) VALUES (1, 1), (1, 2), (2, 1)',
  orders: '(id, count, version, user_id) VALUES (1, 0, 1, 1), (2, 0, 1, 2)',
  links: '(order_id, place) VALUES (1, 1), (1, 2), (2, 1), (2, 2)',
  items: '(id, count, order_id) VALUES (1, 0, 1), (2, 0, 2), (3, 0, 1)',
};
