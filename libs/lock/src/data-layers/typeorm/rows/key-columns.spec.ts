import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { Column, DataSource, Entity, Index, JoinColumn, ManyToOne, PrimaryColumn, Unique } from 'typeorm';
import { rowMappingOf } from './mapped-resource.js';
import { MappedRows } from './mapped-rows.js';

@Entity()
class Counter {
  @PrimaryColumn({ type: 'varchar' }) shop!: string;
  @PrimaryColumn({ type: 'smallint' }) year!: number;
}

@Entity()
class Person {
  @PrimaryColumn({ type: 'uuid' }) id!: string;
}

@Entity()
@Unique(['user', 'currency'])
@Index(['code', 'kind'], { unique: true })
@Index(['code', 'coins'], { unique: true, where: 'coins > 0' })
@Index('by_hand', { synchronize: false })
class Wallet {
  @PrimaryColumn({ type: Number }) id!: number;
  @ManyToOne(() => Person) @JoinColumn({ name: 'userId' }) user!: Person;
  @Column({ type: 'uuid' }) userId!: string;
  @Column({ type: 'varchar', length: 3 }) currency!: string;
  @Column({ type: 'text', unique: true }) iban!: string;
  @Column({ type: 'text' }) code!: string;
  @Column({ type: 'enum', enum: ['cash', 'card'] }) kind!: string;
  @Column({ type: 'int', unsigned: true }) coins!: number;
  @Column({ type: 'timestamptz' }) at!: Date;
}

@Entity()
class Shop {
  @PrimaryColumn({ type: 'smallint', unsigned: true }) id!: number;
}

@Entity()
class Till {
  @PrimaryColumn({ type: 'int' }) id!: number;
  @Column({ type: 'smallint' }) shopId!: number;
  @ManyToOne(() => Shop) @JoinColumn({ name: 'shopId' }) shop!: Shop;
  @ManyToOne(() => Shop) @JoinColumn({ name: 'shopId' }) owner!: Shop;
}

const USER = 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11';
const dataSource = new DataSource({ type: 'postgres', entities: [Counter, Person, Wallet, Shop, Till] });

beforeAll(() => (dataSource as unknown as { buildMetadatas(): Promise<void> }).buildMetadatas());

function rowsOf(by: string, entity: typeof Wallet | typeof Counter | typeof Till = Wallet): MappedRows {
  return new MappedRows('default', dataSource, { x: rowMappingOf({ entity, by: by.split(' ') }, 'x') });
}

describe('the columns of by', () => {
  it.each([
    [
      'user coins',
      "Wallet.user with Wallet.coins is not unique, and a key must find one row. Declare @Unique(['user', 'coins'])",
    ],
    ['code coins', 'is not unique'],
    ['user curency', 'has no property "curency"'],
    ['user userId currency', '"userId" repeats one'],
    ['id at', "Wallet.at can't be named"],
  ])('stop the start if they are %s', (by, reason) => {
    expect(() => rowsOf(by)).toThrow(reason);
  });

  it.each([[[]], [['id', 7]], [null]])('must be names, not %j', (by) => {
    expect(() => typeormLock({ resources: { x: { entity: Wallet, by: by as never } } })).toThrow(
      'by must name',
    );
  });

  it('must not repeat a column through two relations', () => {
    expect(() => rowsOf('shop owner id', Till)).toThrow('"owner" repeats one');
  });

  it('are shown for a bare entity with several primary columns', () => {
    expect(() => new MappedRows('default', dataSource, { x: { entity: Counter } })).toThrow(
      "{ entity: Counter, by: ['shop', 'year'] }",
    );
  });

  it.each([
    ['user currency', `${USER}:EUR`, false],
    ['code kind', 'a:cash', false],
    ['code id', 'a:1', true],
    ['user currency iban', `${USER}:EUR:a`, true],
  ])('%s of %s have a filter: %s', (by, values, hasFilter) => {
    expect(rowsOf(by).targetOf(`x:${values}`)?.row.hasFilter).toBe(hasFilter);
  });
});

describe('a key of several columns', () => {
  it.each([
    ['currency userId', `€€€:${USER.toUpperCase()}`, `€€€:${USER}`],
    ['code id', '%61%3A%25:007', 'a%3A%25:7'],
    ['id coins', '4294967296:4294967295', '4294967296:4294967295'],
    ['iban', 'a%3Ab', 'a:b'],
    ['id', '9223372036854775808', '9223372036854775808'],
  ])('by %s, %s has the name %s', (by, values, name) => {
    expect(rowsOf(by).targetOf(`x:${values}`)?.name).toBe(`x:${name}`);
  });

  it.each([
    ['user currency', USER],
    ['user currency', `${USER}:`],
    ['user currency', `${USER}:EUR:a`],
    ['user currency', '7:EUR'],
    ['user currency', `${USER}:EURO`],
    ['code kind', 'a:cheque'],
    ['id coins', '1:-1'],
    ['id coins', '1:4294967296'],
    ['id coins', '9223372036854775808:1'],
  ])('by %s is refused with %s', (by, values) => {
    expect(() => rowsOf(by).targetOf(`x:${values}`)).toThrow(`it must be "x:<${by.replace(' ', '>:<')}>"`);
  });

  it("takes the values of a join column's unsigned target", () => {
    expect(rowsOf('shopId id', Till).targetOf('x:40000:1')?.name).toBe('x:40000:1');
    expect(() => rowsOf('shopId id', Till).targetOf('x:65536:1')).toThrow('it must be');
  });

  it('is called impossible only if a segment is missing, extra or of another type', () => {
    const rows = rowsOf('shop year', Counter);
    const templates = ['x:<0>', 'x:<0>:<1>:a', 'x:<0>:last', 'x:<0>:<1>', 'x:north:2026', 'x:no-<a>:20<b>'];
    expect(templates.filter((each) => rows.whyNeverLocked(each) !== undefined)).toEqual(
      templates.slice(0, 3),
    );
  });
});
