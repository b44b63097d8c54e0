/** Makes programs from seeds. A step on an empty slot does nothing, so any step may be left out of a program. */
import { Collection, LockMode, wrap, type EntityManager } from '@mikro-orm/core';
import { Random } from '../../support/random';
import { CLASSES, Item, Link, Order, type Entity, type Kind, type Row } from './entities';

/** Such as `order0`. Caller and method share the slots, which stand for arguments and results. */
export type Slot<K extends Kind = Kind> = `${K}${number}`;

export interface Scene {
  readonly em: EntityManager;
  readonly slots: Map<Slot, Row>;
  /** Runs a statement on another connection. */
  readonly sql: (text: string) => Promise<unknown>;
}

export interface Action {
  readonly text: string;
  /** @returns an answer, or undefined */
  readonly run: (scene: Scene) => unknown;
}

export interface Call {
  readonly steps: Program;
  readonly fails?: boolean;
  /** Whether another connection has changed the rows of its arguments. */
  readonly isStale?: boolean;
}

export type Program = readonly (Action | Call)[];

const KINDS = Object.keys(CLASSES) as Kind[];
const RELATIONS = {
  user: ['tags', 'profile'],
  tag: ['users'],
  profile: ['user'],
  order: ['items', 'user'],
  item: ['order'],
};
const FLUSH: Action = { text: 'flush', run: ({ em }) => em.flush() };
const COMPUTE: Action = {
  text: 'computeChangeSets()',
  run: ({ em }) => em.getUnitOfWork().computeChangeSets(),
};

export const classOf = (slot: Slot): typeof Row => CLASSES[slot.slice(0, -1) as Kind];

function put({ slots }: Scene, slot: Slot, entity: Row | null | undefined): number | null {
  if (entity) slots.set(slot, entity);
  else slots.delete(slot);
  return entity?.id ?? null;
}

/** A step that needs the entities of these slots, and loads those that are references. */
function using<const K extends readonly Kind[]>(
  text: string,
  names: { [I in keyof K]: Slot<K[I]> },
  work: (entities: { [I in keyof K]: Entity<K[I]> }, scene: Scene) => unknown,
): Action {
  const run = async (scene: Scene) => {
    const entities = names.flatMap((name) => scene.slots.get(name) ?? []);
    if (entities.length < names.length) return undefined;
    if (entities.some(isDeleted)) return 'deleted';
    for (const entity of entities) await load(scene, entity);
    return work(entities as never, scene);
  };
  return { text, run };
}

const stored = new WeakSet<Row>();

export function noteStored({ slots }: Scene): void {
  for (const entity of slots.values()) if (wrap(entity, true).__managed) stored.add(entity);
}

/** What is left in the relations of a deleted entity depends on the order of MikroORM's cleanup, so no step uses one. */
const isDeleted = (entity: Row) => stored.has(entity) && !wrap(entity, true).__managed;

async function load({ em }: Scene, entity: Row): Promise<void> {
  if (!wrap(entity).isInitialized()) await em.findOneOrFail(entity.constructor as typeof Row, entity.id);
}

/** When MikroORM loads `tag.users`, it takes `user.tags` for flushed, and never stores its changes. So a flush comes first. */
async function beforeLoading({ em }: Scene, ...relations: string[]): Promise<void> {
  if (relations.includes('users')) await em.flush();
}

/** The entities of a relation, loaded and sorted. */
async function related(scene: Scene, entity: Row, name: string): Promise<Row[]> {
  const value = Reflect.get(entity, name) as Collection<Row> | Row | null | undefined;
  if (value instanceof Collection && !value.isInitialized()) await beforeLoading(scene, name);
  const entities = value instanceof Collection ? await value.loadItems() : value ? [value] : [];
  for (const each of entities) await load(scene, each);
  return [...entities].sort((one, other) => one.id - other.id);
}

class Writer extends Random {
  private lastId = 10;

  slot<K extends Kind>(kind: K): Slot<K> {
    return `${kind}${this.oneIn(3) ? 1 : 0}`;
  }

  some<T>(least: number, most: number, make: () => T): T[] {
    return Array.from({ length: this.between(least, most) }, make);
  }

  find(kind = this.pick(KINDS), slot = this.slot(kind), id = this.between(1, 2)): Action {
    const populate = RELATIONS[kind].filter(() => this.oneIn(2));
    return {
      text: `${slot} = findOne(${id}, populate: [${populate.join()}])`,
      run: async (scene) => {
        await beforeLoading(scene, ...populate);
        return put(scene, slot, await scene.em.findOne(classOf(slot), id, { populate: populate as never }));
      },
    };
  }

  reference(): Action {
    const [slot, id] = [this.slot(this.pick(KINDS)), this.between(1, 2)];
    return {
      text: `${slot} = getReference(${id})`,
      run: (scene) => put(scene, slot, scene.em.getReference(classOf(slot), id)),
    };
  }

  increment(): Action {
    const kind = this.pick(KINDS);
    const [slot, user, name] = [this.slot(kind), this.slot('user'), this.pick(RELATIONS[kind])];
    return this.pick([
      using<[Kind]>(`${slot}.count += 1`, [slot], ([entity]) => (entity.count += 1)),
      using<['user']>(`${user}.settings.marks.push(1)`, [user], ([{ settings }]) => settings.marks.push(1)),
      using<[Kind]>(`each of ${slot}.${name}: count += 1`, [slot], async ([entity], scene) =>
        (await related(scene, entity, name)).map((each) => [each.id, (each.count += 1)]),
      ),
    ]);
  }

  question(): Action {
    const kind = this.pick(KINDS);
    const [slot, name] = [this.slot(kind), this.pick(RELATIONS[kind])];
    return this.pick([
      using<[Kind]>(`values of ${slot}`, [slot], ([entity]) =>
        JSON.stringify(
          ['id', 'count', 'settings', 'version'].map((key): unknown => Reflect.get(entity, key)),
        ),
      ),
      using<[Kind]>(`ids of ${slot}.${name}, and the slots that are ===`, [slot], async ([entity], scene) =>
        (await related(scene, entity, name)).map((each) => [
          each.id,
          ...[...scene.slots].flatMap(([key, other]) => (other === each ? [key] : [])).sort(),
        ]),
      ),
      using<[Kind]>(
        `${slot} === findOne(${slot}.id)`,
        [slot],
        async ([entity], { em }) => entity === (await em.findOne(classOf(slot), entity.id)),
      ),
      using<[Kind]>(`populate(${slot}, ${name})`, [slot], async ([entity], scene) => {
        await beforeLoading(scene, name);
        await scene.em.populate(entity, [name as never]);
      }),
    ]);
  }

  /** A new entity, which is persisted by hand or by a cascade. */
  creation(): Action {
    const id = (this.lastId += 1);
    const slot = this.slot(this.pick(['user', 'tag', 'profile', 'order'] as const));
    const [order, item, user] = [this.slot('order'), this.slot('item'), this.slot('user')];
    const [tag, profile] = [this.slot('tag'), this.slot('profile')];
    const make = <T extends Row>(scene: Scene, name: Slot, Class: new () => T): T => {
      const entity = Object.assign(new Class(), { id });
      put(scene, name, entity);
      return entity;
    };
    return this.pick([
      {
        text: `${slot} = create(${id})`,
        run: (scene: Scene) => put(scene, slot, scene.em.create(classOf(slot), { id, count: 0 })),
      },
      using<['order']>(`${order}.items.add(${item} = new ${id})`, [order], ([{ items }], scene) => {
        items.add(make(scene, item, Item));
      }),
      using<['user']>(`${user}.tags.add(${tag} = new ${id})`, [user], ([{ tags }], scene) => {
        tags.add(make(scene, tag, CLASSES.tag));
      }),
      using<['user']>(`${user}.profile = ${profile} = new ${id}`, [user], ([entity], scene) => {
        entity.profile = make(scene, profile, CLASSES.profile);
      }),
    ]);
  }

  relation(): Action {
    const [order, item, user] = [this.slot('order'), this.slot('item'), this.slot('user')];
    const [tag, verb] = [this.slot('tag'), this.pick(['add', 'remove'] as const)];
    return this.pick([
      using<['user', 'tag']>(`${user}.tags.${verb}(${tag})`, [user, tag], async ([{ tags }, other]) => {
        (await tags.load())[verb](other);
      }),
      using<['tag', 'user']>(
        `${tag}.users.${verb}(${user})`,
        [tag, user],
        async ([{ users }, other], scene) => {
          if (!users.isInitialized()) await beforeLoading(scene, 'users');
          (await users.load())[verb](other);
        },
      ),
      using<['order', 'item']>(
        `${order}.items.${verb}(${item})`,
        [order, item],
        async ([{ items }, other]) => {
          await items.load();
          if (verb === 'add' || items.contains(other)) items[verb](other);
        },
      ),
      using<['item', 'order']>(`${item}.order = ${order}`, [item, order], ([entity, other]) => {
        entity.order = other;
      }),
      using<['order', 'user']>(`${order}.user = ${user}`, [order, user], ([entity, other]) => {
        entity.user = other;
      }),
      using<['user']>(`${user}.profile = null`, [user], ([entity]) => void (entity.profile = null)),
    ]);
  }

  /** An order with an id of the application, which gets its entity manager only from a fork or a flush. */
  builtOrder(): Action {
    const ids = [(this.lastId += 1), (this.lastId += 1)];
    const run = (scene: Scene) => {
      const order = Object.assign(new Order(), { id: ids[0] });
      order.items.add(ids.map((id) => Object.assign(new Item(), { id })));
      order.links.add(ids.map((place) => Object.assign(new Link(), { order, place })));
      scene.em.persist(order);
      put(scene, 'order0', order);
    };
    return { text: `order0 = persist(new ${ids[0]} with items and links)`, run };
  }

  orphan(): Action {
    const [name, how] = [
      this.pick(['items', 'links'] as const),
      this.pick(['remove', 'removeAll', 'set'] as const),
    ];
    const rankOf = (each: Item | Link) => ('place' in each ? each.place : each.id);
    return using<['order']>(`order0.${name}.${how}()`, ['order0'], async ([order]) => {
      const collection = order[name] as Collection<Item | Link>;
      const all = [...(await collection.loadItems())].sort((one, other) => rankOf(one) - rankOf(other));
      if (how === 'remove') collection.remove(all.slice(0, 1));
      else if (how === 'set') collection.set(all.slice(1));
      else collection.removeAll();
      return all.map(rankOf);
    });
  }

  removal(): Action {
    const slot = this.slot(this.pick(KINDS));
    return using<[Kind]>(`em.remove(${slot})`, [slot], ([entity], { em, slots }) => {
      em.remove(entity);
      for (const [name, other] of slots) if (other === entity) slots.delete(name);
    });
  }

  /** A write of another connection. */
  write(): Action {
    const [kind, id, other] = [this.pick(KINDS), this.between(1, 2), this.between(1, 2)];
    const version = kind === 'order' ? ', version = version + 1' : '';
    const text = this.oneIn(2)
      ? `UPDATE ${kind}s SET count = count + 100${version} WHERE id = ${id}`
      : this.pick([
          `UPDATE users SET settings = '{"marks":[100]}' WHERE id = ${id}`,
          `UPDATE users SET profile_id = ${this.pick(['2', 'NULL'])} WHERE id = 1`,
          `UPDATE orders SET user_id = ${other}, version = version + 1 WHERE id = ${id}`,
          `UPDATE items SET order_id = ${other} WHERE id = ${id}`,
          `INSERT INTO items (id, count, order_id) VALUES (${(this.lastId += 1)}, 100, ${id})`,
          'DELETE FROM items WHERE id = 3',
          `DELETE FROM users_tags WHERE user_id = ${id} AND tag_id = ${other}`,
        ]);
    return { text: `another connection: ${text}`, run: async ({ sql }) => void (await sql(text)) };
  }

  action(): Action {
    const roll = this.between(1, 20);
    if (roll <= 2) return this.find();
    if (roll <= 3) return this.reference();
    if (roll <= 7) return this.increment();
    if (roll <= 11) return this.question();
    if (roll <= 13) return this.creation();
    if (roll <= 17) return this.relation();
    return roll <= 18 ? this.removal() : FLUSH;
  }

  actions(most: number): Action[] {
    return this.some(0, most, () => this.action());
  }

  loads(): Action[] {
    return KINDS.filter(() => !this.oneIn(4)).map((kind) => this.find(kind, `${kind}0`));
  }

  call(fails: boolean, mayFail: boolean, depth = 0): Program {
    const nested = depth < 2 && this.oneIn(3) ? this.call(mayFail && this.oneIn(2), mayFail, depth + 1) : [];
    const call = { fails, steps: [this.action(), ...this.actions(3), ...nested, ...this.actions(3)] };
    return [call];
  }

  program(mayFail: boolean): Program {
    const calls = this.some(1, 3, () => mayFail && !this.oneIn(4));
    return [
      ...this.loads(),
      ...this.actions(4),
      ...calls.flatMap((fails) => [...this.call(fails, mayFail), ...this.actions(4)]),
      ...this.some(2, 4, () => this.question()),
    ];
  }

  orphanProgram(): Program {
    const steps = () =>
      this.some(0, 2, () => this.pick([this.orphan(), this.orphan(), this.increment(), FLUSH]));
    const call = (inner: Program = []): Call => ({ fails: this.oneIn(4), steps: [...steps(), ...inner] });
    const round = () => [call(this.oneIn(3) ? [call()] : []), ...steps()];
    const start = this.oneIn(2)
      ? [this.builtOrder(), { steps: [] }]
      : [this.find('order', 'order0'), ...steps()];
    return [...start, ...this.some(1, 3, round).flat(), this.orphan()];
  }

  computedProgram(): Program {
    const changes = () => this.some(1, 3, () => this.pick([this.increment(), this.relation()]));
    const replace = using<['order']>(
      'order0.links.set(new link with an old key)',
      ['order0'],
      async ([order]) => {
        (await order.links.load()).set([Object.assign(new Link(), { order, place: 1 })]);
      },
    );
    const round = () => [...changes(), ...(this.oneIn(2) ? [replace] : []), COMPUTE, { steps: changes() }];
    return [...this.loads(), ...this.some(1, 2, round).flat()];
  }

  checkedProgram(): Program {
    const check = using<['order']>('check the version of order0', ['order0'], ([order], { em }) =>
      em.lock(order, LockMode.OPTIMISTIC, order.version),
    );
    const edit = using<['order']>('order0.count += 1', ['order0'], ([order]) => void (order.count += 1));
    const text = 'UPDATE orders SET count = count + 100, version = version + 1';
    const write: Action = {
      text: `another connection: ${text}`,
      run: async ({ sql }) => void (await sql(text)),
    };
    const between = () =>
      this.some(0, 2, () => this.pick([FLUSH, { steps: [] }, { steps: [edit, FLUSH], fails: true }]));
    const round = (): Program => [
      this.pick([check, { steps: [check] }]),
      ...between(),
      ...(this.oneIn(2) ? [write, ...between()] : []),
      ...this.pick<Program>([[{ steps: [edit] }], [{ steps: [{ steps: [edit] }] }], [edit, FLUSH]]),
      // The entity's own update has ended the check.
      ...(this.oneIn(2) ? [write, { isStale: true, steps: [edit] }] : []),
    ];
    return [this.find('order', 'order0'), ...this.some(1, 3, round).flat()];
  }

  staleProgram(): Program {
    const increments = () => this.some(2, 6, () => this.increment());
    const round = () => [
      ...this.some(2, 6, () => this.write()),
      { isStale: true, steps: [...increments(), ...(this.oneIn(3) ? [{ steps: increments() }] : [])] },
    ];
    return [...this.loads(), ...this.some(0, 3, () => this.find()), ...this.some(1, 3, round).flat()];
  }
}

export const plainProgram = (seed: number) => new Writer(seed).program(false);
export const failingProgram = (seed: number) => new Writer(seed).program(true);
export const orphanProgram = (seed: number) => new Writer(seed).orphanProgram();
export const computedProgram = (seed: number) => new Writer(seed).computedProgram();
export const checkedProgram = (seed: number) => new Writer(seed).checkedProgram();
export const staleProgram = (seed: number) => new Writer(seed).staleProgram();

export function print(program: Program, indent = ''): string {
  const lines = program.map((step) =>
    'run' in step
      ? step.text
      : `call {\n${print(step.steps, `${indent}  `)}\n${indent}}${step.fails ? ' and throw' : ''}`,
  );
  return lines.map((line) => indent + line).join('\n');
}

/** The programs that have one step less. */
export function* smaller(program: Program): Iterable<Program> {
  for (const [index, step] of [...program.entries()].reverse()) {
    const [before, after] = [program.slice(0, index), program.slice(index + 1)];
    yield [...before, ...after];
    if ('steps' in step)
      for (const steps of smaller(step.steps)) yield [...before, { ...step, steps }, ...after];
  }
}
