import { Column, DataSource, Entity, EntitySchema, PrimaryColumn } from 'typeorm';
import { columnValueReader } from './column-values.js';
import { MappedRows } from './mapped-rows.js';

@Entity()
class Sample {
  @PrimaryColumn({ type: 'bigint' })
  id!: string;

  @Column({ type: Number })
  plain!: number;

  @Column({ type: 'numeric' })
  price!: string;

  @Column({ type: 'uuid' })
  uuid!: string;

  @Column({ type: 'varchar' })
  text!: string;

  @Column({ type: 'enum', enum: ['red', 'green'] })
  colour!: string;

  @Column({ type: 'timestamptz' })
  at!: Date;

  @Column({
    type: 'varchar',
    transformer: { to: (value: string) => value.toUpperCase(), from: (value: string) => value },
  })
  shouted!: string;
}

describe('a segment of a key as the value of a column', () => {
  const dataSource = new DataSource({ type: 'postgres', entities: [Sample] });

  beforeAll(() => (dataSource as unknown as { buildMetadatas(): Promise<void> }).buildMetadatas());

  function read(property: string, text: string): string {
    const column = dataSource.getMetadata(Sample).findColumnWithPropertyName(property);
    const reader = column && columnValueReader(column);
    return reader === undefined ? 'no reader' : (reader(text) ?? 'refused');
  }

  it.each([
    ['id', '42', '42'],
    ['id', '0042', '42'],
    ['id', '-0', '0'],
    ['plain', '1abc', 'refused'],
    ['plain', ' 1', 'refused'],
    ['plain', '1.0', 'refused'],
    ['plain', '1e3', 'refused'],
    ['plain', '0x10', 'refused'],
    ['plain', '١', 'refused'],
    ['price', '010.50', '10.5'],
    ['price', '-0.00', '0'],
    ['price', '1e3', 'refused'],
    ['uuid', 'A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11', 'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11'],
    ['uuid', 'a0eebc99', 'refused'],
    ['text', "it's; DROP TABLE", "it's; DROP TABLE"],
    ['colour', 'red', 'red'],
    ['shouted', 'abc', 'ABC'],
    ['at', '2026-01-01', 'no reader'],
  ])('%s = %j is %j', (property, text, expected) => {
    expect(read(property, text)).toBe(expected);
  });
});

describe('a key for an id with a transformer', () => {
  async function lock(key: string, type: 'int' | 'varchar', to?: (id: never) => unknown): Promise<unknown> {
    const transformer = to && { to, from: String };
    const entity = new EntitySchema({
      name: 'Account',
      columns: { id: { type, primary: true, transformer } },
    });
    const dataSource = new DataSource({ type: 'postgres', entities: [entity] });
    await (dataSource as unknown as { buildMetadatas(): Promise<void> }).buildMetadatas();
    return new MappedRows('default', dataSource, { account: { entity } }).targetOf(key)?.name;
  }

  const refusal = {
    code: 'LOCK_KEY',
    message: expect.stringContaining('Account.id has a transformer') as string,
  };

  it('names the transformer if that gives no value', async () => {
    await expect(lock('account:a', 'varchar', (id: { value: string }) => id.value)).rejects.toMatchObject(
      refusal,
    );
    await expect(lock('account:acc_7', 'int', (id: string) => id.slice(4))).rejects.toMatchObject(refusal);
  });

  it('names the transformer if that fails on text', async () => {
    await expect(lock('account:a', 'varchar', (id: { text(): string }) => id.text())).rejects.toMatchObject({
      ...refusal,
      cause: { name: 'TypeError' },
    });
  });

  it("passes on the transformer's own validation error", async () => {
    const invalid = new Error('no such id');
    const validate = (): never => {
      throw invalid;
    };
    await expect(lock('account:a', 'varchar', validate)).rejects.toBe(invalid);
  });

  it('blames no transformer for a wrong key or a plain column', async () => {
    await expect(lock('account:a:b', 'varchar', String)).rejects.toThrow(
      /Check the value before it is locked\.$/,
    );
    await expect(lock('account:a', 'int')).rejects.toThrow(/Check the value before it is locked\.$/);
  });
});
