import { Injectable, Logger } from '@nestjs/common';
import type { StockOrder } from './stock-order.entity.js';

/** Confirms orders. This shop writes its receipts to the log, where yours would send a mail. */
@Injectable()
export class ReceiptsService {
  private readonly logger = new Logger(ReceiptsService.name);

  send({ id, stockId, quantity }: StockOrder): void {
    this.logger.log(`order ${id} is confirmed: ${quantity} of stock ${stockId}`);
  }
}
