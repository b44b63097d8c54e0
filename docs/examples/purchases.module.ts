import { BadRequestException, Body, Controller, Headers, Module, ParseIntPipe, Post } from '@nestjs/common';
import { TypeOrmModule } from '@nestjs/typeorm';
import { Purchase } from './purchase.entity.js';
import { PurchasesService } from './purchases.service.js';
import { Stock } from './stock.entity.js';

@Controller('purchases')
export class PurchasesController {
  constructor(private readonly purchases: PurchasesService) {}

  @Post()
  buy(
    @Headers('idempotency-key') requestId: string | undefined,
    @Body('stockId', ParseIntPipe) stockId: number,
    @Body('quantity', ParseIntPipe) quantity: number,
  ): Promise<Purchase> {
    if (!requestId || requestId.length > 100) throw new BadRequestException('Send an Idempotency-Key.');
    if (quantity < 1) throw new BadRequestException('Order at least one.');
    return this.purchases.buy({ requestId, stockId, quantity });
  }
}

@Module({
  imports: [TypeOrmModule.forFeature([Purchase, Stock])],
  controllers: [PurchasesController],
  providers: [PurchasesService],
})
export class PurchasesModule {}
