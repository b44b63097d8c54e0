import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, memoryLock, type LockModuleSettings } from 'nestjs-distributed-lock';
import { DataSource } from 'typeorm';

/** An application with a data source. It is compiled, and not started yet. */
export function compileWithDataSource(
  dataSource: DataSource,
  locks: LockModuleSettings,
): Promise<TestingModule> {
  return Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: memoryLock(), ...locks })],
    providers: [{ provide: DataSource, useValue: dataSource }],
  }).compile();
}
