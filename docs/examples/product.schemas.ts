import { Prop, Schema, SchemaFactory } from '@nestjs/mongoose';
import { SchemaTypes, type Types } from 'mongoose';

@Schema()
export class Product {
  @Prop({ type: Number, required: true })
  stock!: number;

  /** Written by `fenced`. Declared only to hide it from queries. */
  @Prop({ type: Object, select: false })
  fence?: { token: number; commits?: number };
}

@Schema()
export class Sale {
  @Prop({ type: SchemaTypes.ObjectId, required: true })
  product!: Types.ObjectId;

  @Prop({ type: String, required: true })
  buyer!: string;
}

export const ProductSchema = SchemaFactory.createForClass(Product);
export const SaleSchema = SchemaFactory.createForClass(Sale);
