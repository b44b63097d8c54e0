import { type CallHandler, Controller, Get, Param, UseInterceptors } from '@nestjs/common';
import { currentLease, DistributedLock, type Lease } from 'nestjs-distributed-lock';
import { tap } from 'rxjs';

export interface Sale {
  readonly options?: object;
  /** The body of the locked method. */
  readonly work?: (lease: Lease) => unknown;
}

/** A controller whose route `/stock/42` locks `stock:42`. `onError` gets the route's error before the exception filter does. */
export function shopWith({ options, work }: Sale, onError: (error: unknown) => void) {
  @Controller()
  @UseInterceptors({
    intercept: (_: unknown, next: CallHandler) => next.handle().pipe(tap({ error: onError })),
  })
  class Shop {
    @Get('stock/:id')
    @DistributedLock('stock:<id>', { ...options })
    async sell(@Param('id') id: string): Promise<string> {
      await work?.(currentLease() as Lease);
      return `sold ${id}`;
    }
  }
  return Shop;
}
