import assert from 'node:assert/strict';
import { TypeOrmModule } from '@nestjs/typeorm';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { lockedRow, typeormLock, withLockedRows } from 'nestjs-distributed-lock/typeorm';
import { Column, DataSource, Entity, PrimaryColumn } from 'typeorm';
import { type DatabaseScenes, inApplication, type Scenes } from '../scene';

@Entity('till')
class Till {
  @PrimaryColumn('integer') shop!: number;
  @PrimaryColumn('smallint', { transformer: { to: (is: boolean) => (is ? 1 : 0), from: (n) => n === 1 } })
  isMain!: boolean;
  @Column('integer') cents!: number;
}

export const SCENES: Scenes = {
  async 'wraps lockedRow() with its own parameters'() {
    const logged = (...args: Parameters<typeof lockedRow>) => lockedRow(...args);
    const till = (await withLockedRows(
      () => ({ cents: 5 }),
      () => logged(Till),
    )) as Till;
    assert.equal(till.cents, 5);
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  async 'locks the row of a flag behind a transformer, by a list of names'({ type, url }) {
    const names: string[] = ['shop', 'isMain'];
    const till = { entity: Till, by: names };
    const imports = [
      TypeOrmModule.forRoot({ type, url, synchronize: true, autoLoadEntities: true }),
      TypeOrmModule.forFeature([Till]),
      LockModule.forRoot({ strategy: typeormLock({ resources: { till } }) }),
    ];
    await inApplication({ imports }, async (app) => {
      await app.get(DataSource).query('INSERT INTO till VALUES (7, 0, 10), (7, 1, 20)');
      const centsOf = (key: string) =>
        app.get(LockService).run(key, async () => (await lockedRow(Till)).cents);
      assert.deepEqual([await centsOf('till:7:0'), await centsOf('till:7:1')], [10, 20]);
    });
  },
};
