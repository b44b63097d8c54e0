/**
 * What each folder of the library may import: other folders, and packages that may be missing. docs/architecture.md explains the
 * folders. Specs may import everything. `npm run lint:imports`
 */
const FOLDERS = {
  common: { imports: [] },
  sql: { imports: ['common'] },
  leases: { imports: ['common'] },
  redis: { imports: ['common'], packages: ['ioredis'] },
  tree: { imports: ['common'] },
  application: { imports: ['common', 'sql', 'tree'] },
  calls: { imports: ['tree', 'common'] },
  'strategies/memory': { imports: ['common'] },
  'strategies/redis': { imports: ['common', 'redis'], packages: ['ioredis'] },
  'strategies/quorum': { imports: ['common', 'leases', 'redis'], packages: ['ioredis', 'redlock'] },
  'strategies/sql': { imports: ['common', 'leases', 'sql'], packages: ['pg', '@types/pg', 'mysql2'] },
  'strategies/typeorm': {
    imports: ['tree', 'application', 'common', 'sql'],
    packages: ['typeorm', '@nestjs/typeorm'],
  },
  cls: { imports: ['tree', 'application', 'common', 'sql'], packages: ['@nestjs-cls/transactional'] },
  opentelemetry: { imports: ['common'], packages: ['@opentelemetry/api'] },
  terminus: { imports: ['common'], packages: ['@nestjs/terminus'] },
  method: { imports: ['tree', 'common', 'calls'] },
  http: { imports: ['common', 'calls', 'method'] },
  watch: { imports: ['common', 'calls'] },
  dashboard: { imports: ['common', 'watch'] },
  // Becomes part of the page when the library is built.
  'dashboard/page': { imports: ['common', 'watch'], packages: ['lit-html'] },
  module: { imports: ['application', 'common', 'calls', 'method', 'http', 'watch', 'strategies/memory'] },
  cli: {
    imports: [
      'common',
      'redis',
      'sql',
      'strategies/redis/index',
      'strategies/sql/index',
      'strategies/sql/drivers',
      'watch',
    ],
    packages: ['ioredis'],
  },
  testing: { imports: ['common', 'calls', 'method', 'module', 'strategies/memory'] },
  deprecated: { imports: ['tree', 'common', 'calls', 'http'] },
  'deprecated/typeorm': {
    imports: ['tree', 'common', 'strategies/typeorm'],
    packages: ['typeorm', '@nestjs/typeorm'],
  },
  'index.ts': {
    imports: ['tree', 'common', 'leases', 'calls', 'method', 'http', 'module', 'strategies/memory'],
  },
};

/** Packages that are always installed with the library. */
const ALWAYS_THERE = ['acorn', 'rxjs', 'reflect-metadata', '@nestjs/common', '@nestjs/core'];

const SRC = '^libs/lock/src';
const SPEC = '[.]spec[.]ts$';

/** The files that meet programs: only these may translate old names. */
const EDGE = [
  'index',
  'deprecated/.*',
  'module/.*',
  'testing/.*',
  'strategies/[a-z]+/(index|[a-z]+-lock|.*[.]factory)',
  'calls/lock.service',
  'cli/(redis|lock)-command',
  'http/distributed-lock.interceptor',
].map((file) => `${SRC}/${file}[.]ts$`);

const folders = Object.entries(FOLDERS).flatMap(([folder, { imports, packages = [] }]) => {
  const inner = Object.keys(FOLDERS).filter((other) => other.startsWith(`${folder}/`));
  const from = { path: `${SRC}/${folder}`, pathNot: [SPEC, ...inner.map((other) => `${SRC}/${other}/`)] };
  return [
    {
      name: `${folder}-folders`,
      comment: `${folder} may import ${imports.join(', ') || 'no other folder'}.`,
      severity: 'error',
      from,
      to: { path: SRC, pathNot: `${SRC}/(${[folder, 'deprecated', ...imports].join('|')})` },
    },
    {
      name: `${folder}-packages`,
      comment: `${folder} may import ${[...ALWAYS_THERE, ...packages].join(', ')}. Other packages can be missing.`,
      severity: 'error',
      from,
      to: { path: 'node_modules/', pathNot: `node_modules/(${[...ALWAYS_THERE, ...packages].join('|')})/` },
    },
  ];
});

module.exports = {
  forbidden: [
    ...folders,
    {
      name: 'old-names-stay-at-the-edge',
      comment: 'Other files may import only the old members of interfaces.',
      severity: 'error',
      from: { path: SRC, pathNot: [SPEC, ...EDGE] },
      to: { path: `${SRC}/deprecated/`, pathNot: 'members[.]ts$' },
    },
    {
      name: 'typeorm-can-be-missing',
      severity: 'error',
      from: { path: SRC, pathNot: [SPEC, '/typeorm/'] },
      to: { path: `${SRC}/deprecated/typeorm/` },
    },
    {
      name: 'stays-inside',
      comment: 'The library is published without the rest of this repository, and without its specs.',
      severity: 'error',
      from: { path: SRC, pathNot: SPEC },
      to: { path: ['^(test|src|demo|bench)/', SPEC] },
    },
    {
      name: 'no-cycles',
      comment:
        'In a cycle, the file that is loaded first sees the other one unfinished. Cycles of types are harmless.',
      severity: 'error',
      from: { path: SRC },
      to: { circular: true, viaOnly: { dependencyTypesNot: ['type-only'] } },
    },
    {
      name: 'no-cycles-of-types',
      comment:
        'These folders decide what becomes of data. Each of their files can be read without those that use it.',
      severity: 'error',
      from: { path: `${SRC}/(tree|calls|application|cls|leases|sql|strategies/sql|strategies/typeorm)/` },
      to: { circular: true },
    },
    {
      name: 'everything-resolves',
      severity: 'error',
      from: { path: SRC },
      to: { couldNotResolve: true },
    },
  ],
  options: {
    tsPreCompilationDeps: 'specify',
    tsConfig: { fileName: 'tsconfig.json' },
    doNotFollow: { path: 'node_modules' },
    enhancedResolveOptions: {
      exportsFields: ['exports'],
      conditionNames: ['module-sync', 'import', 'require', 'node', 'default', 'types'],
    },
  },
};
