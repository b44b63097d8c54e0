import { EntitySchema } from '@mikro-orm/core';

export class Stock {
  id!: number;
  quantity!: number;
}

export const StockSchema = new EntitySchema({
  class: Stock,
  properties: { id: { type: 'integer', primary: true }, quantity: { type: 'integer' } },
});
