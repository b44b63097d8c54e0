import { ConflictException, Controller, Logger, Param, ParseIntPipe, Post } from '@nestjs/common';
import { DistributedLock } from 'nestjs-distributed-lock';

@Controller()
export class ImportsController {
  @Post('tenants/:tenant/import')
  @DistributedLock('import:<tenant>', { waitTime: 0, whenBusy: refuse })
  async start(@Param('tenant', ParseIntPipe) tenant: number): Promise<void> {
    await this.load(tenant);
  }

  async load(tenant: number): Promise<void> {
    Logger.log(`Your work for ${tenant}`);
  }
}

function refuse(): never {
  throw new ConflictException('An import is running.');
}
