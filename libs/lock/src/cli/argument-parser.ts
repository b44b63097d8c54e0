/** Parses and checks the arguments of the CLI, and has its help text and exit codes. Nothing here connects to a store. */
import { isIP } from 'node:net';
import { parseArgs, type ParseArgsConfig } from 'node:util';
import { checkKey } from '../contracts/keys/lock-key.js';
import { isUnset, parseSetting } from '../contracts/options/text-settings.js';
import { readStoreUrl, splitUrls, storeKindOf, type StoreUrl } from '../stores/store-url.js';
import { type SchemaCommand, SCHEMAS } from './schema-script.js';

export const HELP = `Shows the locks of redisLock(), sqlLock() and typeormLock() with their holders and waiters, and releases stuck ones.
Shows whether jobs have run. Prints the SQL of the lock table, and clears it after a change of strategy.

  nestjs-distributed-lock list [TEXT] [--url URL]
  nestjs-distributed-lock inspect KEY [--url URL]
  nestjs-distributed-lock release KEY [--url URL]
  nestjs-distributed-lock jobs [KEY] [--label METHOD] [--url URL]
  nestjs-distributed-lock forget-job KEY [--label METHOD] [--url URL]
  nestjs-distributed-lock clear-typeorm [KEY | --resource NAME] [--url URL]
  nestjs-distributed-lock schema postgres|mariadb|mysql [--user NAME] [--schema NAME] [--leases] [--jobs]

TEXT is part of a key; with redisLock() and typeormLock() also of a method, a server or a trace id.
KEY is the lock as it was taken: 'stock:42' for @DistributedLock('stock:<id>') with the id 42.

  --url URL         redis://[user:password@]host:port[/database], rediss://, postgres://, mysql:// or mariadb://.
                    Without it: the variable REDIS_URL, else DATABASE_URL, which keep a password out of the process list
  --redis URL       the same as --url
  --prefix PREFIX   what the keys in Redis begin with: the keyPrefix of the client, then the prefix of
                    redisLock(). 'lock:' unless you changed them
  --cluster         the URLs are nodes of a Cluster: repeat --redis, or put commas between them
  --sentinel NAME   the URLs are Sentinels that watch the master NAME. User, password and database in
                    the first URL are the master's; REDIS_SENTINEL_PASSWORD is the Sentinels' own
  --tls             uses TLS, also to Sentinels. Each of the next five implies it
  --cacert FILE     trusts this authority, or this self-signed certificate
  --insecure        trusts any certificate
  --cert FILE       the client's certificate
  --key FILE        its private key
  --sni NAME        the name of the server for TLS, if it isn't the host
  --timeout MS      how long to wait for the store, 5000 unless given; or 30s
  -a, --all         list: also short holds without waiters, as with a TEXT
  -w, --watch       list: draws it again every two seconds
  --json            prints one line of JSON; durations are milliseconds
  -y, --yes         release, forget-job, clear-typeorm: does not ask. Needed without a terminal
  --label METHOD    jobs, forget-job: only this one of the jobs that share a key, such as Settlement.settle
  --resource NAME   clear-typeorm: only the keys with this first segment, such as stock
  --user NAME       schema: grants the rights to the application's user; NAME@HOST on MariaDB and MySQL. Can be repeated
  --schema NAME     where the table is, if not in the connection's own schema
  --leases          schema: the table of sqlLock() instead of the lock table
  --jobs            schema: the table of its records of jobs instead, or as well with --leases
  -h, --help
  --version

release takes the lock away from a holder that may still be running: make sure that it is not. The next
waiter gets the lock at once, and the holder's signal aborts.

jobs shows the last run, the last success and the next tick of each scheduled @ExclusiveJob. No server has to be up.
forget-job deletes the record of a job that no longer exists, which would be overdue otherwise.

clear-typeorm deletes the rows that typeormLock() has left in the lock table, because fenced calls for their keys
fail. Run it when no server uses typeormLock() for these keys any more. It never reads REDIS_URL.

Exit codes: 0 listed, held, released, deleted, cleared, or all jobs are fine; 1 the lock is free, or no job has a record;
2 wrong usage; 3 the store can't be reached or used; 4 not released, not deleted or not all cleared, because the answer was no,
there is no terminal, the holder has changed, or rows are in use; 5 a job has failed, was interrupted or is overdue.
`;

/** The exit codes of the CLI. {@link HELP} explains them. */
export const ExitCode = {
  DONE: 0,
  FREE: 1,
  USAGE: 2,
  UNREACHABLE: 3,
  NOT_RELEASED: 4,
  JOB_IN_TROUBLE: 5,
} as const;
export type ExitCode = (typeof ExitCode)[keyof typeof ExitCode];

const SCHEMA_OPTIONS = {
  user: { type: 'string', multiple: true },
  leases: { type: 'boolean', default: false },
  jobs: { type: 'boolean', default: false },
} as const;

const TLS_OPTIONS = {
  tls: { type: 'boolean' },
  cacert: { type: 'string' },
  insecure: { type: 'boolean' },
  cert: { type: 'string' },
  key: { type: 'string' },
  sni: { type: 'string' },
} as const;

const OPTIONS = {
  ...SCHEMA_OPTIONS,
  ...TLS_OPTIONS,
  schema: { type: 'string' },
  resource: { type: 'string', multiple: true },
  label: { type: 'string' },
  url: { type: 'string', multiple: true },
  redis: { type: 'string', multiple: true },
  cluster: { type: 'boolean', default: false },
  sentinel: { type: 'string' },
  prefix: { type: 'string' },
  timeout: { type: 'string' },
  json: { type: 'boolean', default: false },
  yes: { type: 'boolean', short: 'y', default: false },
  all: { type: 'boolean', short: 'a', default: false },
  watch: { type: 'boolean', short: 'w', default: false },
  help: { type: 'boolean', short: 'h', default: false },
  version: { type: 'boolean', default: false },
} as const satisfies ParseArgsConfig['options'];

/** The parsed arguments of `list`, `inspect` or `release`. {@link HELP} explains the options. */
export interface Command {
  readonly action: 'list' | 'inspect' | 'release';
  /** The key of the lock. For the command `list`, it is the text to search for, or empty. */
  readonly key: string;
  readonly address: StoreAddress;
  readonly json: boolean;
  readonly yes: boolean;
  readonly all: boolean;
  readonly watch: boolean;
  readonly timeout: number;
}

/** The parsed arguments of `clear-typeorm`. */
export interface ClearCommand extends Pick<Command, 'address' | 'json' | 'yes' | 'timeout'> {
  readonly action: 'clear-typeorm';
  readonly key: string | undefined;
  readonly resource: string | undefined;
}

/** The parsed arguments of `jobs` or `forget-job`. */
export type JobCommand = Pick<Command, 'address' | 'json' | 'yes' | 'timeout'> & {
  readonly key: string | undefined;
  readonly label: string | undefined;
} & ({ readonly action: 'jobs' } | { readonly action: 'forget-job' });

export interface StoreAddress {
  readonly urls: readonly [StoreUrl, ...StoreUrl[]];
  /** The hosts and ports of the URLs, without passwords, for the CLI's messages. */
  readonly hosts: string;
  readonly prefix: string | undefined;
  readonly cluster: boolean;
  readonly sentinel: string | undefined;
  readonly schema: string | undefined;
  /** The TLS flags of the command line, such as `--cacert`. Undefined if none was given, and the URL alone decides whether to use TLS. */
  readonly tls: TlsFlags | undefined;
}

export type TlsFlags = Pick<Flags, keyof typeof TLS_OPTIONS>;

type Flags = ReturnType<typeof parse>['values'];

/** The command line can't be understood. The message never shows what may hold a password. */
export class UsageError extends Error {}

const DEFAULT_TIMEOUT = 5_000;
const MAX_TIMEOUT = 600_000;

/**
 * Parses the CLI's arguments into the command to run.
 *
 * @throws {UsageError} the arguments are invalid.
 */
export function readCommandLine(
  args: readonly string[],
  environment: NodeJS.ProcessEnv,
): Command | JobCommand | ClearCommand | SchemaCommand | 'help' | 'version' {
  const { values, positionals: words, tokens } = parse(args);
  // Only the first word, the name of the command, is case-insensitive. The other words are lock keys, whose case matters.
  const positionals = words.map((word, index) => (index === 0 ? word.toLowerCase() : word));
  if (values.help) return 'help';
  if (values.version) return 'version';
  const isSchema = positionals[0] === 'schema';
  const isClear = positionals[0] === 'clear-typeorm';
  if (values.resource !== undefined && !isClear) {
    throw new UsageError('--resource is only for the command clear-typeorm. Leave it out.');
  }
  const [verb] = positionals;
  const isForJobs = verb === 'jobs' || verb === 'forget-job';
  if (values.label !== undefined && !isForJobs) {
    throw new UsageError('--label is only for the commands jobs and forget-job. Leave it out.');
  }
  for (const token of tokens) {
    if (token.kind !== 'option' || token.name === 'schema' || token.name in SCHEMA_OPTIONS === isSchema)
      continue;
    throw new UsageError(
      `--${token.name} is ${isSchema ? 'not' : 'only'} for the command schema. Leave it out.`,
    );
  }
  if (isSchema) return schemaCommand(positionals, values);
  if (isClear) return clearCommand(positionals, values, environment);
  if (isForJobs) return jobCommand(verb, positionals, values, environment);
  const { json, yes, all, watch } = values;
  const [action, key] = actionAndKey(positionals);
  return {
    action,
    key,
    address: addressOf(values, environment),
    json,
    yes,
    all,
    watch,
    timeout: timeoutOf(values.timeout),
  };
}

/**
 * For each of these flags, the commands that use it. The other commands ignore the flag with a warning. They don't reject it, because
 * users' scripts may pass it.
 */
const COMMANDS_OF_FLAG = {
  all: ['list'],
  watch: ['list'],
  yes: ['release', 'forget-job', 'clear-typeorm'],
} as const;

/** Returns one warning for each flag that is valid, but has no effect with the given command. */
export function ignoredFlags(
  args: readonly string[],
  { action, address }: { readonly action: string; readonly address?: StoreAddress },
): readonly string[] {
  const { tokens } = parse(args);
  const given = tokens.flatMap((token) => (token.kind === 'option' ? [token.name] : []));
  const unused = Object.entries<readonly string[]>(COMMANDS_OF_FLAG)
    .filter(([flag, actions]) => given.some((name) => name === flag) && !actions.includes(action))
    .map(([flag, actions]) => `--${flag} is ignored, because it is only for ${actions.join(', ')}.\n`);
  const repeated = given
    .filter(
      (name, at) =>
        given.indexOf(name) < at && OPTIONS[name].type === 'string' && !('multiple' in OPTIONS[name]),
    )
    .map((name) => `An earlier --${name} is ignored, because only the last one counts.\n`);
  if (address?.tls?.sni !== undefined && !takesServerName(address.urls[0]))
    unused.push(
      'The name in --sni is ignored, because it is only for Redis, and for PostgreSQL at an IP address.\n',
    );
  return [...unused, ...new Set(repeated)];
}

/**
 * Whether the flag `--sni` has an effect with this URL. The flag sets the TLS option `servername`. mysql2 never reads that option, and pg
 * overwrites it unless the host is an IP address.
 */
function takesServerName({ kind, host }: StoreUrl): boolean {
  return kind === 'redis' || (kind === 'postgres' && isIP(host) !== 0);
}

function parse(args: readonly string[]) {
  try {
    return parseArgs({ args: [...args], options: OPTIONS, allowPositionals: true, tokens: true });
  } catch (error) {
    // Keeps only the first sentence of Node's error, which names the wrong option. The rest is advice about positional arguments.
    const [problem = ''] = String((error as Error).message).split('. ', 1);
    throw new UsageError(`${problem.replace(/:\/\/.*/s, '://…')}.`);
  }
}

function schemaCommand(
  [, typed, ...more]: readonly string[],
  { user: users = [], schema, leases, jobs }: Flags,
): SchemaCommand {
  const database = String(parseSetting(typed, Object.keys(SCHEMAS)));
  if (!Object.hasOwn(SCHEMAS, database) || more.length > 0) {
    throw new UsageError(`Name one database: schema ${Object.keys(SCHEMAS).join(', or schema ')}.`);
  }
  // Rejects a name that contains `$$` or `$tag$`. The script for PostgreSQL puts names into dollar-quoted blocks, and such a name could end
  // the block early.
  if ([...users, schema].some((name) => name !== undefined && /^$|\p{Cc}|\$\w*\$/u.test(name))) {
    throw new UsageError('--user and --schema need a name, without control characters and without $…$.');
  }
  const command = { database: database as SchemaCommand['database'], schema, users, leases, jobs };
  return { action: 'schema', ...command };
}

function clearCommand(
  positionals: readonly string[],
  flags: Flags,
  { DATABASE_URL, PGHOST }: NodeJS.ProcessEnv,
): ClearCommand {
  const { json, yes, resource: resources = [] } = flags;
  const key = keyAmong(positionals);
  const [resource] = resources;
  if (resources.length > (key === undefined ? 1 : 0)) {
    throw new UsageError('Name one key or one --resource, and run the command again for the next.');
  }
  if (resource !== undefined && !/^[^:\p{Cc}]+$/u.test(resource)) {
    throw new UsageError("--resource needs the first segment of a key: stock for 'stock:42'.");
  }
  if (flags.schema === '') throw new UsageError('--schema needs a name.');
  const noDatabase = new UsageError(
    'clear-typeorm needs the database of the lock table, and nothing of Redis. Give --url postgres://… or mysql://…, or set DATABASE_URL.',
  );
  const isForRedis = flags.cluster || flags.sentinel !== undefined || flags.prefix !== undefined;
  if (isForRedis || !(flags.url ?? flags.redis ?? DATABASE_URL)) throw noDatabase;
  const address = addressOf(flags, { DATABASE_URL, PGHOST });
  if (address.urls[0].kind === 'redis') throw noDatabase;
  return { action: 'clear-typeorm', key, resource, address, json, yes, timeout: timeoutOf(flags.timeout) };
}

/**
 * Parses the arguments of `jobs` or `forget-job`. The key is not validated as a lock key, because a job that locks several keys is named by
 * all of them, with spaces in between.
 */
function jobCommand(
  action: JobCommand['action'],
  [, key, ...more]: readonly string[],
  flags: Flags,
  environment: NodeJS.ProcessEnv,
): JobCommand {
  const { json, yes, label } = flags;
  if (key !== undefined) refuseAddresses([key, ...more]);
  if (key === '' || more.length > 0 || (key === undefined && action === 'forget-job')) {
    throw new UsageError(`Name one job by its key: ${action} settle. A key with spaces needs quotes.`);
  }
  if (flags.watch) throw new UsageError('--watch is only for the command list. Leave it out.');
  const address = addressOf(flags, environment);
  return { action, key, label, address, json, yes, timeout: timeoutOf(flags.timeout) };
}

function actionAndKey(positionals: readonly string[]): readonly [Command['action'], string] {
  const [action] = positionals;
  if (action !== 'list' && action !== 'inspect' && action !== 'release') {
    throw new UsageError(
      'The first word has to be list, inspect, release, jobs, forget-job, clear-typeorm or schema.',
    );
  }
  const key = keyAmong(positionals);
  if (key === undefined && action !== 'list') throw new UsageError(`Name the lock: ${action} stock:42`);
  return [action, key ?? ''];
}

function keyAmong(positionals: readonly string[]): string | undefined {
  const [, key, ...more] = positionals;
  if (key === undefined) return undefined;
  refuseAddresses(positionals);
  if (more.length > 0) {
    throw new UsageError('Name one lock. A key with spaces or < > needs quotes.');
  }
  try {
    checkKey(key);
  } catch (error) {
    throw new UsageError((error as Error).message);
  }
  return key;
}

function refuseAddresses(words: readonly string[]): void {
  if (words.some((word) => storeKindOf(word) !== undefined))
    throw new UsageError('Put the address behind --url.');
}

function addressOf(
  flags: Flags,
  { REDIS_URL = '', DATABASE_URL = '', PGHOST }: NodeJS.ProcessEnv,
): StoreAddress {
  const { cluster, sentinel, prefix, schema } = flags;
  if (cluster && sentinel !== undefined) {
    throw new UsageError('--cluster and --sentinel exclude each other. Leave one out.');
  }
  const isForRedis = cluster || sentinel !== undefined || prefix !== undefined;
  const sources: Readonly<Record<string, readonly string[] | false | undefined>> = {
    '--url': flags.url && [...flags.url, ...(flags.redis ?? [])],
    '--redis': flags.redis,
    REDIS_URL: schema === undefined && !isUnset(REDIS_URL) && [REDIS_URL],
    DATABASE_URL: !isForRedis && !isUnset(DATABASE_URL) && [DATABASE_URL],
  };
  const [source = '', given] = Object.entries(sources).find(([, lists]) => lists) ?? [];
  const [first, ...others] = (given || []).flatMap(splitUrls).map((url) => urlOf(source, url, PGHOST));
  if (first === undefined) {
    throw new UsageError(
      'The address of the store is missing. Give --url redis://localhost:6379, or set REDIS_URL or DATABASE_URL.',
    );
  }
  const urls = [first, ...others] as const;
  if (isForRedis && urls.some(({ kind }) => kind !== 'redis')) {
    throw new UsageError('--prefix, --cluster and --sentinel are only for Redis. Leave them out.');
  }
  if (schema !== undefined && first.kind === 'redis') {
    throw new UsageError('--schema is only for a database. Leave it out.');
  }
  if (others.length > 0 && !cluster && sentinel === undefined) {
    throw new UsageError(
      'Several addresses need --cluster or --sentinel NAME. Give one, or say which it is.',
    );
  }
  const hosts = urls.map(({ address }) => address).join(', ');
  const tls = Object.keys(TLS_OPTIONS).some((name) => name in flags) ? flags : undefined;
  return { urls, hosts, prefix, cluster, sentinel, schema, tls };
}

function urlOf(source: string, text: string, pgHost: string | undefined): StoreUrl {
  try {
    return readStoreUrl(
      source,
      text,
      ['redis', 'postgres', 'mysql'],
      'Check that its variable is set',
      pgHost,
    );
  } catch (error) {
    throw new UsageError((error as Error).message);
  }
}

function timeoutOf(text: string | undefined): number {
  const timeout = Number(parseSetting(text, 'duration') ?? DEFAULT_TIMEOUT);
  if (Number.isInteger(timeout) && timeout > 0 && timeout <= MAX_TIMEOUT) return timeout;
  throw new UsageError(`--timeout must be whole milliseconds from 1 to ${MAX_TIMEOUT}, for example 5000.`);
}
