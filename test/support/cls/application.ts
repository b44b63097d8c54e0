import { Module } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { ClsPluginTransactional } from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { LockModule, memoryLock, type LockModuleSettings } from 'nestjs-distributed-lock';
import type { DataLayer } from './data-layers';

/** An application with a transaction host over a client. It is compiled, and not started yet. */
export function compileWithHost(
  { client, adapter }: Pick<DataLayer, 'client' | 'adapter'>,
  locks: LockModuleSettings,
): Promise<TestingModule> {
  @Module({ providers: [{ provide: 'CLIENT', useValue: client }], exports: ['CLIENT'] })
  class ClientModule {}
  const plugins = [new ClsPluginTransactional({ imports: [ClientModule], adapter })];
  return Test.createTestingModule({
    imports: [ClsModule.forRoot({ plugins }), LockModule.forRoot({ strategy: memoryLock(), ...locks })],
  }).compile();
}
