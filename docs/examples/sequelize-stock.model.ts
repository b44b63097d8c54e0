import { Column, DataType, Model, Table } from 'sequelize-typescript';

@Table({ tableName: 'stock', timestamps: false })
export class Stock extends Model {
  @Column(DataType.INTEGER)
  declare quantity: number;
}
