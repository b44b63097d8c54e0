/** The refresh after the fence, with mappings that `entity-mappings` doesn't generate. */
import {
  Collection,
  EntitySchema,
  MikroORM,
  raw,
  RequestContext,
  Utils,
  wrap,
  type Ref,
} from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions } from '../support/orms/orms';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { notRun } from '../support/not-run';

const IS_7 = !Utils.getORMVersion().startsWith('6.');

class Clerk {
  id!: number;
  code!: string;
  gone!: boolean;
}

class Stamp {
  clerk!: Clerk;
}

class Wallet {
  id!: number;
  uses!: number;
  balance!: string;
  secret!: string;
  stamp!: Stamp;
  payments = new Collection<Payment>(this);
}

class Payment {
  id!: number;
  wallet!: Wallet;
  clerk!: Clerk;
}

class Zoo {
  id!: number;
  keeper!: Ref<Clerk>;
  rules!: unknown;
  motto!: Ref<string>;
  fed!: Date;
  pets = new Collection<Pet>(this);
}

class Pet {
  id!: number;
  name!: string;
  chip!: string;
  story!: string;
  zoo!: Zoo;
  toys = new Collection<Toy>(this);
}

class Dog extends Pet {
  walker!: Clerk;
}

class Cat extends Pet {}

class Toy {
  id!: number;
  pet!: Pet;
}

const ID = { type: 'integer', primary: true, autoincrement: false } as const;
const PET = (IS_7 ? Pet : 'Pet') as string;
const recode =
  (from: BufferEncoding, to: BufferEncoding) =>
  ({ entity }: { entity: Wallet }) =>
    void (entity.secret = Buffer.from(entity.secret, from).toString(to));

const schemas = (schema: string | undefined) => [
  new EntitySchema({
    class: Clerk,
    filters: { live: { name: 'live', cond: { gone: false } } },
    properties: { id: ID, code: { type: 'string', unique: true }, gone: { type: 'boolean' } },
  }),
  new EntitySchema({
    class: Stamp,
    embeddable: true,
    properties: { clerk: { kind: 'm:1', entity: () => Clerk } },
  }),
  new EntitySchema({
    class: Wallet,
    schema,
    hooks: { onLoad: [recode('hex', 'utf8')], beforeUpdate: [recode('utf8', 'hex')] },
    properties: {
      id: ID,
      uses: { type: 'integer' },
      balance: { type: 'decimal', precision: 36, scale: 18 },
      secret: { type: 'string' },
      stamp: { kind: 'embedded', entity: () => Stamp },
      payments: { kind: '1:m', entity: () => Payment, mappedBy: 'wallet' },
    },
  }),
  new EntitySchema({
    class: Payment,
    properties: {
      id: ID,
      wallet: { kind: 'm:1', entity: () => Wallet },
      clerk: {
        kind: 'm:1',
        entity: () => Clerk,
        fieldName: 'clerk_id',
        nullable: true,
        ...(IS_7 && { targetKey: 'code' }),
      },
    },
  }),
  new EntitySchema({
    class: Zoo,
    properties: {
      id: ID,
      keeper: { kind: 'm:1', entity: () => Clerk, ref: true },
      rules: { type: 'json', nullable: true },
      fed: { type: 'Date', columnType: 'timestamp', nullable: true },
      motto: { type: 'string', lazy: true, ref: true, default: 'old' },
      pets: { kind: '1:m', entity: () => Pet, mappedBy: 'zoo' },
    },
  }),
  new EntitySchema({
    class: Pet,
    discriminatorColumn: 'kind',
    discriminatorValue: 'pet',
    properties: {
      id: ID,
      name: { type: 'string' },
      chip: { type: 'string' },
      story: { type: 'string', lazy: true, default: 'long' },
      zoo: { kind: 'm:1', entity: () => Zoo },
      toys: { kind: '1:m', entity: () => Toy, mappedBy: 'pet' },
    },
  }),
  new EntitySchema<Dog, Pet>({
    class: Dog,
    extends: PET,
    discriminatorValue: 'dog',
    properties: { walker: { kind: 'm:1', entity: () => Clerk, nullable: true } },
  }),
  new EntitySchema<Cat, Pet>({ class: Cat, extends: PET, discriminatorValue: 'cat' }),
  new EntitySchema({ class: Toy, properties: { id: ID, pet: { kind: 'm:1', entity: () => Pet } } }),
];

describeOnDatabases(`unusual columns on MikroORM ${Utils.getORMVersion()}`, (bench, isPostgres) => {
  const wallets = isPostgres ? 'bank.wallet' : 'wallet';
  let orm: MikroORM;
  let app: OrmApplication;

  const sql = (text: string) => bench.dataSource.query<object[]>(text);
  const locked = <T>(work: () => T) => app.locks.run('wallet', work, { transaction: true });
  const wallet = (...populate: string[]) => orm.em.findOneOrFail(Wallet, 1, { populate: populate as never });
  const zoo = (options: object = {}) => orm.em.findOneOrFail(Zoo, 1, options);
  const addPet = (id = 1, zooId = 1, kind = 'pet') =>
    sql(
      `INSERT INTO pet (id, name, chip, zoo_id, kind) VALUES (${id}, 'rex', 'x${id}', ${zooId}, '${kind}')`,
    );
  const inRequest = (title: string, test: () => Promise<void>) =>
    it(title, () => RequestContext.create(orm.em, test));

  beforeAll(async () => {
    // The MariaDB driver reads a decimal as a float.
    const url = bench.server.url.replace(/^mariadb/, 'mysql');
    orm = await MikroORM.init(mikroOrmOptions(url, { entities: schemas(isPostgres ? 'bank' : undefined) }));
    // Version 7 has renamed the method.
    const schema: { create?(): Promise<void>; createSchema(): Promise<void> } = orm.schema;
    await (schema.create?.() ?? schema.createSchema());
    await sql("INSERT INTO clerk VALUES (1, '1', false), (2, '2', false)");
    app = await startWithOrm(
      { transactions: mikroOrmTransactions() },
      { providers: [{ provide: MikroORM, useValue: orm }] },
    );
  });
  afterAll(() => app.module.close().then(() => orm.close()));
  beforeEach(async () => {
    for (const table of ['payment', wallets, 'toy', 'pet', 'zoo']) await sql(`DELETE FROM ${table}`);
    await sql(`INSERT INTO ${wallets} VALUES (1, 1, 1.000000000000000001, '6869', 1)`);
    await sql("INSERT INTO payment VALUES (1, 1, '1'), (2, 1, '2')");
    await sql('INSERT INTO zoo (id, keeper_id) VALUES (1, 1), (2, 1)');
  });

  inRequest('lets no hook decode a value twice', async () => {
    const own = await wallet();
    await sql(`UPDATE ${wallets} SET uses = 2`);
    expect(await locked(() => [own.uses, own.secret])).toEqual([2, 'hi']);
  });

  inRequest('sees a change in the last digit of a long decimal', async () => {
    const own = await wallet();
    await sql(`UPDATE ${wallets} SET balance = 1.000000000000000002`);
    expect(await locked(() => own.balance)).toBe('1.000000000000000002');
  });

  inRequest("flushes the caller's raw SQL on top of another writer's value", async () => {
    (await wallet()).uses = raw<never, number>('uses + 1');
    await sql(`UPDATE ${wallets} SET uses = 5`);
    await locked(() => undefined);
    expect(await sql(`SELECT uses FROM ${wallets}`)).toEqual([{ uses: 6 }]);
  });

  inRequest('loads the new target of a populated relation in an embeddable', async () => {
    const own = await wallet('stamp.clerk');
    await sql(`UPDATE ${wallets} SET stamp_clerk_id = 2`);
    expect(await locked(() => own.stamp.clerk.code)).toBe('2');
  });

  inRequest('finds the items of a collection in another schema', async () => {
    const own = await wallet('payments');
    await sql("INSERT INTO payment VALUES (3, 1, '1')");
    expect(await locked(() => own.payments.length)).toBe(3);
  });

  inRequest('empties a relation whose target another writer has hidden, and keeps its key', async () => {
    const own = await orm.em.findOneOrFail(Payment, 2, { populate: ['clerk'], filters: { live: true } });
    await sql('UPDATE clerk SET gone = true WHERE id = 2');
    expect(await locked(() => own.clerk)).toBeNull();
    expect(await sql('SELECT id FROM payment WHERE clerk_id IS NULL')).toEqual([]);
  });

  const withoutChip: Record<string, (own: Zoo) => Promise<unknown>> = {
    'matching() with fields': (own) => own.pets.matching({ store: true, fields: ['name'] as never }),
    'matching() with exclude': (own) => own.pets.matching({ store: true, exclude: ['chip'] as never }),
    'refresh() with fields': (own) => orm.em.refresh(own, { fields: ['pets.name'] }),
    'refresh() with exclude': (own) => orm.em.refresh(own, { populate: ['pets'], exclude: ['pets.chip'] }),
  };
  for (const [name, load] of Object.entries(withoutChip)) {
    inRequest(`gives a new item only the columns of ${name}`, async () => {
      const own = await zoo();
      await load(own);
      await addPet();
      expect(await locked(() => own.pets.map((pet) => [pet.name, pet.chip]))).toEqual([['rex', undefined]]);
    });
  }

  const withoutGone: Record<string, (keeper: Ref<Clerk>) => Promise<unknown>> = {
    'load()': (keeper) => keeper.load({ fields: ['code'] }),
    'init()': (keeper) => wrap(keeper.unwrap()).init({ exclude: ['gone'] }),
  };
  for (const [name, load] of Object.entries(withoutGone)) {
    inRequest(`gives a new target only the columns of ${name}`, async () => {
      await orm.em.findOneOrFail(Clerk, 1);
      const own = await zoo();
      await load(own.keeper);
      await sql('UPDATE zoo SET keeper_id = 2');
      const keeper = await locked(() => own.keeper.getEntity());
      expect([keeper.code, keeper.gone]).toEqual(['2', undefined]);
    });
  }

  inRequest("keeps a new target out of a collection whose condition it doesn't meet", async () => {
    for (const id of [1, 2]) await addPet(id);
    await sql('INSERT INTO toy VALUES (1, 1)');
    const { pets } = await zoo({
      populate: ['pets.toys'],
      populateWhere: { pets: { chip: 'x1' } },
      strategy: 'joined',
    });
    await sql('UPDATE toy SET pet_id = 2');
    expect(await locked(() => [pets.getIdentifiers(), pets.isDirty()])).toEqual([[1], false]);
  });

  inRequest('populates a relation only in the new items whose subclass has it', async () => {
    const { pets } = await zoo({ populate: ['pets.walker'], strategy: 'select-in' });
    for (const [index, kind] of ['cat', 'dog', 'cat'].entries()) await addPet(index + 1, 1, kind);
    await sql("UPDATE pet SET walker_id = 2 WHERE kind = 'dog'");
    const walkers = await locked(() => pets.map((pet) => (pet instanceof Dog ? pet.walker.code : 'none')));
    expect(walkers.sort()).toEqual(['2', 'none', 'none']);
  });

  inRequest('adds no subclass that a join has left out, without another writer', async () => {
    await addPet(1, 1, 'cat');
    const { pets } = await zoo({ populate: ['pets.walker'], strategy: 'joined' });
    const before = pets.getIdentifiers();
    expect(await locked(() => pets.getIdentifiers())).toEqual(before);
  });

  inRequest(
    'gives a partly loaded new item the columns of its collection, and keeps its changes',
    async () => {
      await addPet(1, 2);
      const query = (orm.em as EntityManager).createQueryBuilder(Pet).select(['id', 'kind', 'name'] as never);
      const [[pet], { pets }] = [await query.getResultList(), await zoo({ populate: ['pets'] })];
      pet.name = 'mine';
      await sql('UPDATE pet SET zoo_id = 1');
      expect(await locked(() => pets.toArray())).toMatchObject([{ name: 'mine', chip: 'x1' }]);
      expect(await sql('SELECT name FROM pet')).toEqual([{ name: 'mine' }]);
    },
  );

  inRequest('gives a partly loaded new item no column that both loads left out', async () => {
    await addPet(1, 2);
    await orm.em.findOneOrFail(Pet, 1, { fields: ['zoo'] });
    const { pets } = await zoo({ populate: ['pets'], exclude: ['pets.chip'] });
    await sql('UPDATE pet SET zoo_id = 1');
    expect(await locked(() => pets.map((pet) => [pet.name, pet.chip]))).toEqual([['rex', undefined]]);
  });

  inRequest("gives a new item its lazy columns and relations after populate: ['*']", async () => {
    const { pets } = await zoo({ populate: ['*'] });
    await addPet();
    expect(await locked(() => pets.map((pet) => [pet.story, pet.toys.length]))).toEqual([['long', 0]]);
  });

  inRequest('sees a number in JSON become a string', async () => {
    await sql("UPDATE zoo SET rules = '1'");
    const own = await zoo();
    await sql(`UPDATE zoo SET rules = '"1"'`);
    const { rules } = await orm.em.fork().findOneOrFail(Zoo, 1);
    expect(rules).not.toBe(own.rules);
    expect(await locked(() => own.rules)).toBe(rules);
  });

  inRequest('sees a change of less than a second in a timestamp without a length', async () => {
    if (!isPostgres) notRun('Applies to PostgreSQL only.');
    await sql("UPDATE zoo SET fed = '2020-01-01 10:00:00.6'");
    const own = await zoo();
    await sql("UPDATE zoo SET fed = '2020-01-01 10:00:01'");
    expect(await locked(() => own.fed.getMilliseconds())).toBe(0);
  });

  for (const kind of ['pet', 'dog']) {
    inRequest(`refuses a call if another writer has made a ${kind} a cat`, async () => {
      await addPet(1, 1, kind);
      await orm.em.findOneOrFail(Pet, 1);
      await locked(() => undefined);
      await sql("UPDATE pet SET kind = 'cat'");
      await expect(locked(() => undefined)).rejects.toThrow('kind has changed in the row');
      orm.em.clear();
      expect(await locked(() => orm.em.findOneOrFail(Pet, 1))).toBeInstanceOf(Cat);
    });
  }

  inRequest('reads a deleted row of a subclass as null', async () => {
    await addPet(1, 1, 'dog');
    await orm.em.findOneOrFail(Pet, 1);
    await sql('DELETE FROM pet');
    expect(await locked(() => orm.em.findOne(Pet, 1))).toBeNull();
  });

  inRequest("rolls back only the call's change to the held Ref of a scalar", async () => {
    const [mine, theirs] = (await orm.em.find(Zoo, {}, { populate: ['motto'], orderBy: { id: 1 } })).map(
      ({ motto }) => motto,
    );
    const [reached, go] = [gate(), gate()];
    const call = locked(async () => {
      mine.set('call');
      reached.open();
      await go.passed;
      throw new Error('no');
    });
    await reached.passed;
    theirs.set('beside');
    go.open();
    await expect(call).rejects.toThrow(/^no$/);
    await orm.em.flush();
    expect(await sql('SELECT motto FROM zoo ORDER BY id')).toEqual([{ motto: 'old' }, { motto: 'beside' }]);
  });

  inRequest('keeps references by targetKey apart', async () => {
    if (!IS_7) notRun('Applies to MikroORM 7 only.');
    const payments = await locked(() => orm.em.find(Payment, {}, { orderBy: { id: 1 } }));
    await orm.em.flush();
    expect(await locked(() => payments.map(({ clerk }) => clerk.code))).toEqual(['1', '2']);
  });
});
