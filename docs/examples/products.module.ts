import { Module } from '@nestjs/common';
import { MongooseModule } from '@nestjs/mongoose';
import { LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { Product, ProductSchema, Sale, SaleSchema } from './product.schemas.js';
import { ProductsService } from './products.service.js';

@Module({
  imports: [
    MongooseModule.forRootAsync({ useFactory: () => ({ uri: process.env['MONGODB_URL'] }) }),
    MongooseModule.forFeature([
      { name: Product.name, schema: ProductSchema },
      { name: Sale.name, schema: SaleSchema },
    ]),
    LockModule.forRootAsync({
      useFactory: () => ({
        strategy: redisLock({ url: process.env['REDIS_URL'] }),
      }),
    }),
  ],
  providers: [ProductsService],
  exports: [ProductsService],
})
export class ProductsModule {}
