import type { Benchmark } from '../benchmark';
import { cart } from './cart';
import { checkout } from './checkout';
import { clients } from './clients';
import { cost } from './cost';
import { database } from './database';
import { decorator } from './decorator';
import { entities } from './entities';
import { herd } from './herd';
import { hot } from './hot';
import { lease } from './lease';
import { limit } from './limit';
import { lockless } from './lockless';
import { many } from './many';
import { memory } from './memory';
import { nested } from './nested';
import { page } from './page';
import { pool } from './pool';
import { readers } from './readers';
import { recovery } from './recovery';
import { sale } from './sale';
import { scenes } from './scenes/scenes';
import { trips } from './trips';
import { uncontended } from './uncontended';

/** In the order of a whole run. */
export const ALL_BENCHMARKS: readonly Benchmark[] = [
  sale,
  trips,
  cost,
  cart,
  nested,
  checkout,
  uncontended,
  hot,
  herd,
  limit,
  readers,
  many,
  page,
  memory,
  decorator,
  lockless,
  entities,
  clients,
  database,
  lease,
  pool,
  recovery,
  scenes,
];
