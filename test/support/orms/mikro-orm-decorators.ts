// MikroORM 7 has them in a package of their own, to which `npm run test:newest-peers` maps this file.
export { CreateRequestContext, Transactional } from '@mikro-orm/core';
