/** The contract of Prisma 8 for the tables `Stock` and `Sale`. It is written in TypeScript, so no tool has to emit it. */
import { defineContract, postgres15, postgresDriver, rel } from '@prisma/orm-postgres/contract-builder';

export const contract = defineContract(
  { requiredCapabilities: [...postgres15, ...postgresDriver] },
  ({ field, model, type }) => {
    const int = () => field.column(type.Int());
    const Sale = model('Sale', { fields: { id: int().id(), stockId: int() } });
    const Stock = model('Stock', { fields: { id: int().id(), quantity: int() } });
    const sales = rel.hasMany(Sale, { by: 'stockId' });
    return {
      models: {
        Stock: Stock.relations({ sales }).sql({ table: 'Stock' }),
        Sale: Sale.sql({ table: 'Sale' }),
      },
    };
  },
);
