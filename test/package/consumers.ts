/** The application that a consumer runs: the file of that name in the folder `consumer`. */
export type Play =
  | 'redis'
  | 'typeorm'
  | 'every-entry'
  | 'old-packages'
  | 'events'
  | 'clients'
  | 'prisma-8'
  | 'rust-engine'
  | 'old-mikro-orm'
  | 'old-mysql'
  | 'mongoose';

/** A server that only some scenes need. Its address is in the variable of this name. */
export type FurtherServer = 'MARIADB_URL' | 'MYSQL_URL' | 'MONGODB_URL';

export type Format = 'CommonJS' | 'ESM';

export type Installer = 'npm' | 'pnpm' | 'Yarn';

/** How a project resolves modules: settings of tsc, and the formats that they allow. */
export interface Resolution {
  readonly name: string;
  readonly module: string;
  readonly moduleResolution: string;
  readonly formats: readonly Format[];
}

const NODENEXT: Resolution = {
  ...{ name: 'nodenext', module: 'nodenext', moduleResolution: 'nodenext' },
  formats: ['CommonJS', 'ESM'],
};
const NODE16: Resolution = { ...NODENEXT, name: 'node16', module: 'node16', moduleResolution: 'node16' };
/** Nest 12 is ESM only, and under node16 CommonJS must not import that. */
const NODE16_ESM: Resolution = { ...NODE16, formats: ['ESM'] };
const BUNDLER: Resolution = {
  ...{ name: 'bundler', module: 'es2022', moduleResolution: 'bundler' },
  formats: ['CommonJS', 'ESM'],
};
/** The settings of Nest 10's starter. They ignore `exports`. */
const NODE10: Resolution = {
  ...{ name: 'node10', module: 'commonjs', moduleResolution: 'node' },
  formats: ['CommonJS'],
};

/** A project that uses the library. */
export interface Consumer {
  readonly name: string;
  readonly play: Play;
  readonly formats: readonly Format[];
  /** The first one also compiles the code that runs. */
  readonly resolutions: readonly Resolution[];
  readonly dependencies: Readonly<Record<string, string>>;
  /** Packages that must not be installed. */
  readonly without: readonly string[];
  readonly servers?: readonly FurtherServer[];
  /** The code of the manual that its scene imports: per page, the names of the files. */
  readonly examples?: Readonly<Record<string, readonly string[]>>;
  /** Test files of the library, which run with this project's TypeORM instead of ours. */
  readonly specs?: readonly string[];
  /** Installs the repository by its git URL, instead of the tarball. */
  readonly fromGit?: boolean;
  /** Also runs from the files that `@vercel/nft` finds. */
  readonly isTraced?: boolean;
  /** @defaultValue npm */
  readonly installer?: Installer;
}

const NEST_10 = {
  ...{ '@nestjs/common': '^10.0.0', '@nestjs/core': '^10.0.0' },
  ...{ 'reflect-metadata': '^0.2.0', rxjs: '^7.8.0', typescript: '~5.4.0', '@types/node': '^20.0.0' },
};
const NEST_11 = {
  ...{ '@nestjs/common': '^11.0.0', '@nestjs/core': '^11.0.0' },
  ...{ 'reflect-metadata': '^0.2.0', rxjs: '^7.8.0', typescript: '~5.9.0', '@types/node': '^26.0.0' },
};
const NEST_12 = {
  ...{ '@nestjs/common': '^12.0.0', '@nestjs/core': '^12.0.0' },
  ...{ 'reflect-metadata': '^0.2.0', rxjs: '^7.8.0', typescript: '~6.0.0', '@types/node': '^26.0.0' },
};

const NO_TYPEORM = ['typeorm', '@nestjs/typeorm', 'redlock'];
const NO_REDIS = ['ioredis', 'redlock'];
const NO_SHOP = [
  '@electric-sql/pglite',
  '@nestjs/config',
  '@nestjs/platform-express',
  '@nestjs/schedule',
  'class-validator',
];

const EVERYTHING: Consumer = {
  name: 'Nest 12, everything',
  isTraced: true,
  play: 'every-entry',
  formats: ['CommonJS', 'ESM'],
  resolutions: [NODENEXT, NODE16_ESM, BUNDLER],
  dependencies: {
    ...NEST_12,
    ...{ '@nestjs/terminus': '^12.0.0', '@nestjs/typeorm': '^12.0.0', '@opentelemetry/api': '^1.9.0' },
    ...{ '@nestjs-cls/transactional': '^4.0.0', 'nestjs-cls': '^7.0.0' },
    ...{ '@mikro-orm/core': '^7.0.0', sequelize: '^6.0.0' },
    ...{ ioredis: '^5.4.0', pg: '^8.0.0', redlock: '5.0.0-beta.2', typeorm: '^1.0.0' },
  },
  without: [],
};

/** Has an old version of every optional package. Some of them work, and none may block the install. */
const OLD_PACKAGES: Consumer = {
  name: 'Nest 10, old packages',
  play: 'old-packages',
  formats: ['CommonJS', 'ESM'],
  resolutions: [NODE16, NODE10],
  dependencies: {
    ...NEST_10,
    ...{ '@nestjs/platform-express': '^10.0.0', '@nestjs/terminus': '^10.0.0', '@nestjs/typeorm': '^10.0.0' },
    ...{ '@nestjs-cls/transactional': '2.4.2', 'nestjs-cls': '^4.4.1', '@opentelemetry/api': '1.2.0' },
    ...{ ioredis: '5.3.2', redlock: '^4.2.0', typeorm: '0.3.10', pg: '8.5.1', mysql2: '2.2.5' },
  },
  without: [],
};

/** That package has Terminus 10.2 as an optional one, which refuses `reflect-metadata` 0.2. As our peer, it would end the install. */
const FOREIGN_TERMINUS: Consumer = {
  name: 'Nest 10, @nestjs-modules/ioredis',
  play: 'redis',
  formats: ['CommonJS'],
  resolutions: [NODE10],
  dependencies: { ...NEST_10, '@nestjs-modules/ioredis': '2.0.2', ioredis: '^5.4.0' },
  without: ['redlock'],
};

/** Gateways and the order of closing differ between the versions of Nest. */
function withEvents(version: number, nest: Consumer['dependencies']): Consumer {
  const packages = ['microservices', 'platform-express', 'platform-socket.io', 'websockets'];
  return {
    name: `Nest ${version}, events`,
    play: 'events',
    formats: [version < 12 ? 'CommonJS' : 'ESM'],
    resolutions: [NODENEXT],
    dependencies: {
      ...nest,
      ...Object.fromEntries(packages.map((name) => [`@nestjs/${name}`, `^${version}.0.0`])),
      '@nestjs/event-emitter': version < 12 ? '^3.0.0' : '^12.0.0',
      'socket.io-client': '^4.8.0',
      ioredis: '^5.4.0',
    },
    without: NO_TYPEORM,
  };
}

/** The private members of both clients may differ between their versions. */
function withClients(
  prisma: number,
  drizzle: string,
  nest: Consumer['dependencies'],
  format: Format,
): Consumer {
  return {
    name: `Prisma ${prisma} and Drizzle`,
    play: 'clients',
    formats: [format],
    resolutions: [NODENEXT],
    dependencies: {
      ...nest,
      ...Object.fromEntries(
        ['prisma', '@prisma/client', '@prisma/adapter-pg'].map((name) => [name, `^${prisma}.0.0`]),
      ),
      ...{ 'drizzle-orm': drizzle, pg: '^8.0.0', '@types/pg': '^8.0.0', ioredis: '^5.4.0' },
    },
    without: [...NO_TYPEORM, 'nestjs-cls', '@nestjs-cls/transactional'],
  };
}

const PRISMA_8: Consumer = {
  name: 'Prisma 8',
  play: 'prisma-8',
  formats: ['ESM'],
  resolutions: [NODENEXT],
  dependencies: { ...NEST_12, '@prisma/orm-postgres': '^8.0.0', pg: '^8.0.0', ioredis: '^6.0.0' },
  without: [...NO_TYPEORM, '@prisma/client'],
  examples: { 'docs/orms/prisma.md#8': ['db.module.ts', 'db-locks.ts', 'db-stock.service.ts'] },
};

/** An application whose lock file is some years old. */
function withOlder(
  name: string,
  play: Play,
  packages: Consumer['dependencies'],
  more?: Partial<Consumer>,
): Consumer {
  const dependencies = { ...NEST_10, ioredis: '^5.4.0', ...packages };
  return { name, play, formats: ['CommonJS'], resolutions: [NODE10], dependencies, without: [], ...more };
}

const OLDER_NEIGHBOURS: readonly Consumer[] = [
  withOlder(
    'Prisma 6, Rust engine',
    'rust-engine',
    {
      ...Object.fromEntries(
        ['prisma', '@prisma/client', '@prisma/adapter-pg', '@prisma/adapter-mariadb'].map((name) => [
          name,
          '^6.19.0',
        ]),
      ),
    },
    { servers: ['MARIADB_URL', 'MYSQL_URL'], examples: { 'docs/guides/deadlock-retry.md': ['retry.ts'] } },
  ),
  ...['5.9', '6.2'].map((version) =>
    withOlder(`MikroORM ${version}`, 'old-mikro-orm', {
      '@mikro-orm/core': `~${version}.0`,
      '@mikro-orm/postgresql': `~${version}.0`,
    }),
  ),
  withOlder(
    'TypeORM 0.3, mysql beside mysql2',
    'old-mysql',
    { '@nestjs/typeorm': '^10.0.0', typeorm: '0.3.17', mysql: '^2.18.0', mysql2: '^3.0.0' },
    { servers: ['MARIADB_URL'] },
  ),
  ...['6.12.3', '7.6.3'].map((mongoose) =>
    withOlder(
      `Mongoose ${mongoose}`,
      'mongoose',
      { mongoose },
      { servers: ['MONGODB_URL'], examples: { 'docs/orms/mongoose.md': ['fenced.ts'] } },
    ),
  ),
];

/** Each Nest with Redis alone and with TypeORM alone. Then all optional packages, new and old. */
export const CONSUMERS: readonly Consumer[] = [
  {
    name: 'Nest 10, ioredis 5',
    play: 'redis',
    formats: ['CommonJS'],
    resolutions: [NODE10, NODE16, BUNDLER],
    dependencies: { ...NEST_10, ioredis: '^5.4.0' },
    without: NO_TYPEORM,
  },
  {
    name: 'Nest 10.0.0',
    play: 'redis',
    formats: ['CommonJS'],
    resolutions: [NODE10],
    dependencies: {
      ...NEST_10,
      ...{ '@nestjs/common': '10.0.0', '@nestjs/core': '10.0.0', 'reflect-metadata': '^0.1.13' },
      ioredis: '^5.4.0',
    },
    without: NO_TYPEORM,
  },
  {
    name: 'Nest 10, TypeORM 0.3',
    play: 'typeorm',
    formats: ['CommonJS'],
    resolutions: [NODE10, NODE16],
    dependencies: { ...NEST_10, '@nestjs/typeorm': '^10.0.0', typeorm: '~0.3.20', pg: '^8.0.0' },
    without: NO_REDIS,
  },
  {
    name: 'Nest 11, ioredis 6',
    isTraced: true,
    play: 'redis',
    formats: ['CommonJS'],
    resolutions: [NODENEXT, NODE16, BUNDLER],
    dependencies: { ...NEST_11, ioredis: '^6.0.0' },
    without: NO_TYPEORM,
  },
  {
    name: 'Nest 11, TypeORM 1',
    play: 'typeorm',
    formats: ['CommonJS'],
    resolutions: [NODENEXT],
    dependencies: { ...NEST_11, '@nestjs/typeorm': '^11.0.0', typeorm: '^1.0.0', pg: '^8.0.0' },
    without: NO_REDIS,
  },
  {
    name: 'Nest 12, ioredis 6',
    play: 'redis',
    formats: ['CommonJS', 'ESM'],
    resolutions: [NODENEXT, NODE16_ESM, BUNDLER],
    dependencies: { ...NEST_12, ioredis: '^6.0.0' },
    without: NO_TYPEORM,
  },
  {
    name: 'Nest 12, TypeORM 0.3',
    play: 'typeorm',
    formats: ['CommonJS', 'ESM'],
    resolutions: [NODENEXT],
    dependencies: {
      ...NEST_12,
      '@nestjs/typeorm': '^12.0.0',
      typeorm: '^0.3.20',
      pg: '^8.0.0',
      mysql2: '^3.0.0',
    },
    without: NO_REDIS,
    // Runs every kind of query on every database, because TypeORM 0.3 passes them to the driver in another way.
    specs: [
      'test/typeorm/joining/joined-queries.guard.spec.ts',
      'test/typeorm/rows/rows-by-columns.guard.spec.ts',
    ],
  },
  {
    name: 'Nest 12, TypeORM 1',
    play: 'typeorm',
    formats: ['CommonJS', 'ESM'],
    resolutions: [NODENEXT],
    dependencies: { ...NEST_12, '@nestjs/typeorm': '^12.0.0', typeorm: '^1.0.0', pg: '^8.0.0' },
    without: NO_REDIS,
  },
  withEvents(11, NEST_11),
  withEvents(12, NEST_12),
  withClients(6, '^0.36.0', NEST_11, 'CommonJS'),
  withClients(7, '^0.45.0', NEST_12, 'ESM'),
  PRISMA_8,
  ...OLDER_NEIGHBOURS,
  EVERYTHING,
  { ...EVERYTHING, name: 'Nest 12, from git', fromGit: true, resolutions: [NODENEXT], without: NO_SHOP },
  OLD_PACKAGES,
  {
    ...OLD_PACKAGES,
    name: 'Nest 10, old packages, from git',
    fromGit: true,
    formats: ['CommonJS'],
    resolutions: [NODE10],
  },
  FOREIGN_TERMINUS,
  { ...FOREIGN_TERMINUS, name: 'Nest 10, by pnpm', installer: 'pnpm' },
  { ...FOREIGN_TERMINUS, name: 'Nest 10, by Yarn', installer: 'Yarn' },
  {
    name: 'Nest 10, TypeScript 4.8',
    play: 'redis',
    formats: ['CommonJS'],
    resolutions: [NODE10],
    dependencies: { ...NEST_10, typescript: '~4.8.0', '@types/node': '20.11.0', ioredis: '^5.4.0' },
    without: NO_TYPEORM,
  },
];
