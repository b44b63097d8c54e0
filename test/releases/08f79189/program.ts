import assert from 'node:assert/strict';
import { type CanActivate, type ExecutionContext, SetMetadata } from '@nestjs/common';
import { Reflector } from '@nestjs/core';
import { LockModule, LockService } from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { DataTypes, Sequelize } from 'sequelize';
import { inApplication, type Scenes } from '../scene';

const LOCK_TABLE = `CREATE TABLE IF NOT EXISTS distributed_lock (id varchar(64) PRIMARY KEY, name varchar(1024) NOT NULL,
  token bigint NOT NULL, fenced_by varchar(16) NOT NULL, taken_at bigint NOT NULL, held_until bigint NOT NULL DEFAULT 0,
  caller bigint NOT NULL DEFAULT 0)`;

class RolesGuard implements CanActivate {
  canActivate(context: ExecutionContext): boolean {
    const role = new Reflector().get<string | undefined>('role', context.getHandler());
    const { headers } = context.switchToHttp().getRequest<{ headers: Record<string, string> }>();
    return role === undefined || role === headers['role'];
  }
}

export const SCENES: Scenes = {
  async 'gives the live page the decorators that its guard reads'({ redis: [url] }) {
    const decorators = [SetMetadata('role', 'admin')];
    const imports = [
      LockModule.forRoot({ strategy: redisLock({ url }) }),
      LockDashboardModule.forRoot({ path: 'locks', guards: [RolesGuard], decorators }),
    ];
    await inApplication({ imports }, async (app) => {
      const statusOf = async (role: string) =>
        (await fetch(`${await app.getUrl()}/locks/overview`, { headers: { role } })).status;
      assert.deepEqual([await statusOf('user'), await statusOf('admin')], [403, 200]);
    });
  },

  async "runs the hooks of Sequelize with hooks: 'accept'"({ postgres, redis: [url] }) {
    const sequelize = new Sequelize(postgres, { logging: false });
    const notes = sequelize.define('hooked_note', { text: DataTypes.TEXT });
    let hooks = 0;
    notes.afterCreate(() => void (hooks += 1));
    await sequelize.query(LOCK_TABLE);
    await sequelize.sync();
    const transactions = sequelizeTransactions({ hooks: 'accept' });
    const imports = [LockModule.forRoot({ strategy: redisLock({ url }), transactions })];
    await inApplication(
      { imports, providers: [{ provide: Sequelize, useValue: sequelize }] },
      async (app) => {
        const write = () => notes.create({ text: 'sold' });
        await app.get(LockService).run('notes', write, { transaction: true, waitTime: '1m' });
      },
    );
    assert.deepEqual([hooks, await notes.count()], [1, 1]);
    await sequelize.close();
  },
};
