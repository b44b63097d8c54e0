import { type Command, ignoredFlags, readCommandLine, UsageError } from './argument-parser.js';

const URL = 'redis://user:secret@localhost:6379/2';
const DATABASE = 'mysql://user:secret@localhost/shop';

describe('the command line', () => {
  it('says what to do, to which lock, and where', () => {
    expect(read(['inspect', 'stock:42', '--redis', URL])).toMatchObject({
      action: 'inspect',
      key: 'stock:42',
      address: { urls: [{ href: URL }], prefix: undefined, cluster: false, sentinel: undefined },
      json: false,
      yes: false,
      all: false,
      watch: false,
      timeout: 5_000,
    });
  });

  it.each(['$REDIS_URL', 'redis://undefined:6379'])('gives no advice about Nest for the URL %s', (url) => {
    expect(() => read(['list', '--url', url])).toThrow(/^--url [^.]+\. Check that its variable is set\.$/);
  });

  it.each([
    'list --all --watch',
    'release stock:42 --yes --yes',
    'forget-job settle --yes',
    `clear-typeorm --yes --url ${DATABASE}`,
    'list --cluster --redis redis://one --redis redis://two',
    'schema postgres --user one --user two',
    'list --sni cache',
    'list --sni db --url postgres://[::1]/shop',
    'list --sni db --url postgres://user@/shop?host=127.0.0.1',
    'list --sni db --url postgres://db/shop?host=db&host=%3A%3A1',
    'list --sni db --url postgres://127.0.0.1/shop?host=',
  ])('ignores no flag of "%s"', (line) => {
    expect(ignoredIn(line)).toEqual([]);
  });

  it.each([
    'postgres://localhost/shop',
    'postgres://127.0.0.1/shop?host=db',
    'postgres:///shop',
    'mysql://127.0.0.1/shop',
  ])('says that %s ignores --sni', (url) => {
    expect(ignoredIn(`list --sni db --url ${url}`)).toEqual([expect.stringContaining('--sni is ignored')]);
  });

  it('takes --sni for an IP address in PGHOST, unless the URL has a host', () => {
    const environment = { PGHOST: '127.0.0.1' };
    expect(ignoredIn('list --sni db --url postgres:///shop', environment)).toEqual([]);
    expect(ignoredIn('list --sni db --url postgres://db/shop', environment)).toHaveLength(1);
  });

  it.each([
    ['postgres://db:5433/shop', 'db:5433'],
    ['postgres://db:5433/shop?host=first&host=other', 'other:5433'],
    ['postgres://db:5433/shop?host=%3A%3A1&port=6432', '[::1]:6432'],
    ['postgres://app@/shop?host=/run/postgresql', '/run/postgresql'],
    ['postgres://db/shop?host=other;password=secret&port=5?password=secret', 'other:5'],
    ['postgres:///shop', 'of-variable'],
    ['mysql://db/shop?host=other', 'db'],
  ])('names the host that the driver takes from %s', (url, hosts) => {
    const command = readCommandLine(['list', '--url', url], { PGHOST: 'of-variable' });
    expect(command).toMatchObject({ address: { hosts } });
  });

  it('lists without a key, or what has a text in it', () => {
    expect(read(['list', '--watch', '--redis', URL])).toMatchObject({ action: 'list', key: '', watch: true });
    expect(read(['list', 'worker-2', '-a', '--redis', URL])).toMatchObject({ key: 'worker-2', all: true });
  });

  it('takes its options in any place, and nodes of a Cluster one by one or with commas', () => {
    const nodes = ['redis://a:1', 'redis://b:2', 'redis://c:3'];
    const args = ['--redis', nodes.slice(0, 2).join(), 'release', '--cluster', 'stock:42', '-y'];
    expect(read([...args, '--redis', nodes[2] ?? '', '--prefix', 'app:lock:'])).toMatchObject({
      action: 'release',
      key: 'stock:42',
      address: { urls: nodes.map((href) => ({ href })), prefix: 'app:lock:', cluster: true },
      yes: true,
    });
  });

  it('takes the address from REDIS_URL where none is given, and not otherwise', () => {
    expect(read(['inspect', 'a'], URL)).toMatchObject({ address: { urls: [{ href: URL }] } });
    const own = ['inspect', 'a', '--redis', 'redis://other'];
    expect(read(own, URL)).toMatchObject({ address: { urls: [{ href: 'redis://other' }] } });
  });

  it('takes DATABASE_URL where nothing speaks of Redis', () => {
    const DATABASE_URL = 'PostgreSQL://db/shop';
    const database = { address: { urls: [{ href: 'postgres://db/shop' }] } };
    expect(readCommandLine(['list'], { DATABASE_URL, REDIS_URL: '' })).toMatchObject(database);
    expect(readCommandLine(['list', '--schema', 'a'], { DATABASE_URL, REDIS_URL: URL })).toMatchObject(
      database,
    );
    expect(readCommandLine(['list'], { DATABASE_URL, REDIS_URL: URL })).not.toMatchObject(database);
    expect(() => readCommandLine(['list', '--cluster'], { DATABASE_URL })).toThrow(/is missing/);
  });

  it('never takes REDIS_URL for clear-typeorm', () => {
    expect(readCommandLine(['clear-typeorm'], { DATABASE_URL: DATABASE, REDIS_URL: URL })).toMatchObject({
      address: { urls: [{ href: DATABASE }] },
    });
    expect(() => read(['clear-typeorm'], URL)).toThrow(/needs the database.*set DATABASE_URL/);
  });

  it('reads a password with a comma, and a timeout with a unit', () => {
    expect(read(['list', '--url', ' "VALKEY://:a,b@host" ', '--timeout', '30s'])).toMatchObject({
      address: { urls: [{ href: 'redis://:a,b@host' }] },
      timeout: 30_000,
    });
  });

  it.each<[string, readonly string[]]>([
    ['help', ['--help']],
    ['help', ['inspect', '-h']],
    ['version', ['--version']],
  ])('answers %s without looking at the rest', (answer, args) => {
    expect(read(args)).toBe(answer);
  });

  it.each<[string, readonly string[], RegExp]>([
    ['a schema without a database', ['schema'], /schema postgres, or schema mariadb/],
    ['a schema of an unknown database', ['schema', 'constructor'], /Name one database/],
    ['an option of Redis for a schema', ['schema', 'postgres', '--json'], /--json is not for/],
    ['an option of a schema for Redis', ['list', '--leases'], /--leases is only for/],
    ['a name that would end a block of SQL', ['schema', 'postgres', '--user', 'a$step$'], /need a name/],
    [
      'nothing to do',
      [],
      /first word has to be list, inspect, release, jobs, forget-job, clear-typeorm or schema/,
    ],
    ['something else to do', ['free', 'a', '--redis', URL], /first word has to be/],
    ['no key', ['inspect', '--redis', URL], /Name the lock/],
    ['two keys', ['inspect', 'a', 'b', '--redis', URL], /Name one lock/],
    ['no address', ['inspect', 'a'], /address of the store is missing/],
    [
      'an address that is none',
      ['inspect', 'a', '--redis', 'user:secret@host'],
      /--redis must be like 'redis:/,
    ],
    ['an address in the place of the key', ['inspect', URL, '--redis', URL], /Put .+ behind --url/],
    ['an address beside the key', ['inspect', 'a', URL], /Put .+ behind --url/],
    ['several addresses and no Cluster', ['inspect', 'a', '--redis', `${URL},${URL}`], /--cluster or/],
    ['a Cluster of Sentinels', ['inspect', 'a', '--cluster', '--sentinel', 'x'], /exclude each other/],
    ['a prefix for a database', ['list', '--url', 'mysql://:secret@db', '--prefix', 'a'], /only for Redis/],
    ['a schema for Redis', ['list', '--url', URL, '--schema', 'a'], /only for a database/],
    ['an unknown option of schema', ['schema', 'mysql', '--finish'], /--finish/],
    ['Redis to clear', ['clear-typeorm', '--url', URL], /needs the database of the lock table/],
    ['a prefix to clear', ['clear-typeorm', '--url', DATABASE, '--prefix', 'a'], /nothing of Redis/],
    ['an address in the place of a key to clear', ['clear-typeorm', DATABASE], /Put .+ behind --url/],
    ['a key beside a resource', ['clear-typeorm', 'a:1', '--resource', 'a'], /one key or one --resource/],
    ['two resources', ['clear-typeorm', '--resource', 'a', '--resource', 'b'], /one key or one --resource/],
    ['a key as a resource', ['clear-typeorm', '--resource', 'a:1'], /first segment of a key/],
    ['an empty resource, which is not all', ['clear-typeorm', '--resource', ''], /first segment of a key/],
    ['an empty key, which is not all', ['clear-typeorm', ''], /not empty/],
    ['an empty schema to clear', ['clear-typeorm', '--schema', ''], /--schema needs a name/],
    ['a resource to list', ['list', '--resource', 'a'], /only for the command clear-typeorm/],
    ['no job to forget, which is not all', ['forget-job', '--url', URL], /Name one job/],
    ['an empty key of a job, which is not all', ['jobs', '', '--url', URL], /Name one job/],
    ['an address in the place of a job', ['jobs', URL], /Put .+ behind --url/],
    ['a method for a lock', ['release', 'a', '--label', 'A.b'], /only for the commands jobs/],
    ['an unknown option', ['inspect', 'a', '--force', '--redis', URL], /'--force'/],
    ['a misspelt option with an address', ['inspect', 'a', `--${URL}`], /Unknown option/],
    ['an endless wait', ['inspect', 'a', '--redis', URL, '--timeout', 'Infinity'], /whole milliseconds/],
    ['no time at all', ['inspect', 'a', '--redis', URL, '--timeout', '0'], /whole milliseconds/],
    ['a key of control characters', ['inspect', 'a\n', '--redis', URL], /control characters/],
  ])('fails without showing the password: %s', (_what, args, message) => {
    expect(() => read(args)).toThrow(UsageError);
    expect(() => read(args)).toThrow(message);
    expect(() => read(args)).toThrow(/^(?!.*secret)/s);
  });
});

function read(args: readonly string[], redisUrl?: string): ReturnType<typeof readCommandLine> {
  return readCommandLine(args, { REDIS_URL: redisUrl });
}

function ignoredIn(line: string, environment = {}): readonly string[] {
  const args = line.split(' ');
  return ignoredFlags(args, readCommandLine(args, { REDIS_URL: URL, ...environment }) as Command);
}
