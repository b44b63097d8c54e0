/**
 * Keeps passwords out of errors and logs. Every `LockError` passes its message and its cause through here, so other code
 * needs these functions only for an error of a driver that it logs or throws as it is.
 *
 * A secret is known by its place: in a URL, behind `password=`, in a login command, or in a client that an error refers to.
 * There is no list of the passwords in use, because `postgres` or `shop` would then vanish from every message.
 */

const MASK = '***';

/**
 * The places in a text where a password can stand. The first group of each pattern is kept, and the rest is masked. The bounded repeats
 * keep the search linear in a long text.
 */
const SECRET_PATTERNS: readonly RegExp[] = [
  // Options as JSON, or as Node prints them. This pattern comes first, because otherwise a URL earlier in the text would be taken to end at
  // an @ in the password.
  /(password\\?["']?: ?(\\?["']))(?:(?!\2)(?:\\.|.)){0,4096}/gi,
  // The login of a URL whose password has spaces. `host:6379` is a port, not a login.
  /(:\/\/)(?![^\s:]*:\d+\b)[^\s:/[]{0,256}:.{0,4096}(?<!\s)(?=@)/g,
  // The login of any other URL, with whatever was not escaped.
  /(:\/\/)(?:[^\s/:]{0,256}:\S{0,4096}|[^\s/]{0,4096})(?=@)/g,
  // The login of a URL that was percent-encoded as a whole.
  /(%3A(?:%2F%2F|\/\/))\S{0,4096}(?=@|%40)/gi,
  // The query string of a URL, or a connection string of libpq or .NET.
  /((?:password|pwd)(?:=|%3D))(?:'[^']*'|[^\s&"']+)/gi,
  // If a server doesn't know AUTH or HELLO, its error repeats the arguments, which include the password.
  /(unknown command .(?:auth|hello)., with args beginning with: )[^\n]*/gi,
];

/**
 * Matches `user:password@host` with or without a scheme, and with up to five spaces in the password. A key such as `user:ann@example.com`
 * looks the same, so this pattern is used only for messages about settings.
 */
const BARE_LOGIN =
  /((?:^|[\s"'])(?:\w+:\/\/)?)[\w.-]{0,256}:(?!\/\/)[^\s<]\S{0,4096}(?: \S{1,256}){0,5}(?<![\s"'`(])(?=@[\w[])/g;

const SECRET_NAME = /(password|passphrase|^pwd)$/i;

/** The text without the passwords of URLs and connection strings. */
export function maskSecrets(text: string): string {
  if (!/@|%40|password|pwd|unknown command/i.test(text)) return text;
  return SECRET_PATTERNS.reduce((masked, place) => masked.replace(place, `$1${MASK}`), text);
}

/**
 * Masks passwords in a message that quotes a configuration value. Unlike {@link maskSecrets}, it also masks `user:password@host` without a
 * scheme.
 */
export function maskSettings(text: string): string {
  return maskSecrets(text).replace(BARE_LOGIN, `$1${MASK}`);
}

/**
 * Removes passwords from an error, its causes and its properties. Errors are changed in place, so they keep their identity and class. Any
 * other object with a password is replaced by a cleaned copy, because other code may still use the original.
 */
export function withoutSecrets<Failure>(error: Failure): Failure {
  return new SecretRemover().clean(error) as Failure;
}

class SecretRemover {
  private readonly seen = new Map<object, unknown>();
  /** The passwords of failed logins. A proxy in front of Redis may have repeated one in its error message. */
  private readonly passwords: RegExp[] = [];

  clean(value: unknown): unknown {
    if (typeof value === 'string') {
      return this.passwords.reduce((text, password) => text.replace(password, MASK), maskSecrets(value));
    }
    if (typeof value !== 'object' || value === null) return value;
    if (this.seen.has(value)) return this.seen.get(value);
    this.seen.set(value, value);
    if (isError(value)) this.cleanError(value);
    else if (isData(value)) this.seen.set(value, this.cleanData(value));
    return this.seen.get(value);
  }

  private cleanError(error: Error): void {
    // The message and the stack are cleaned last, because they may repeat a password that is only found in a cause.
    const texts = ['message', 'stack'];
    const names = Object.getOwnPropertyNames(error).filter((name) => !texts.includes(name));
    for (const [name, change] of this.changesOf(error, names)) Reflect.defineProperty(error, name, change);
    for (const name of texts) {
      const text: unknown = Reflect.get(error, name);
      const value = this.clean(text);
      if (value !== text) Reflect.defineProperty(error, name, { value, writable: true, configurable: true });
    }
  }

  private cleanData(data: object): object {
    if (isLogin(data)) {
      this.remember(data.args.at(-1));
      return { ...data, args: data.args.map(() => MASK) };
    }
    const changes = this.changesOf(data, Object.keys(data));
    if (changes.length === 0) return data;
    const copy = Array.isArray(data) ? [...(data as unknown[])] : { ...data };
    return Object.defineProperties(copy, Object.fromEntries(changes));
  }

  private changesOf(owner: object, names: readonly string[]): [string, PropertyDescriptor][] {
    return names.flatMap((name): [string, PropertyDescriptor][] => {
      const value: unknown = Object.getOwnPropertyDescriptor(owner, name)?.value;
      // A client holds its password. As a getter that is not enumerable, code can still read the client, but loggers don't print it.
      if (isClient(value)) return [[name, { get: () => value, enumerable: false }]];
      const cleaned = typeof value === 'string' && SECRET_NAME.test(name) ? MASK : this.clean(value);
      return Object.is(cleaned, value) ? [] : [[name, { value: cleaned }]];
    });
  }

  private remember(password: unknown): void {
    if (typeof password !== 'string' || password === '' || password === MASK) return;
    this.passwords.push(new RegExp(`(?<![\\w-])${RegExp.escape(password)}(?![\\w-])`, 'g'));
  }
}

/** Whether a value is an error, also one of another realm, such as Node's own errors under Jest. */
function isError(value: object): value is Error {
  return value instanceof Error || Error.isError(value);
}

function isData(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return Array.isArray(value) || prototype === null || Object.getPrototypeOf(prototype) === null;
}

/** Whether a value is a connection, a pool or a URL, which may hold a password. The pool of `pg` attaches the connection to its errors. */
function isClient(value: unknown): boolean {
  if (typeof value !== 'object' || value === null || isError(value) || isData(value)) return false;
  return 'emit' in value || 'password' in value;
}

/** Whether this is an AUTH or HELLO command, which ioredis attaches to the error of a failed login. */
function isLogin(data: object): data is { readonly args: readonly unknown[] } {
  const { name, args } = data as { readonly name?: unknown; readonly args?: unknown };
  return typeof name === 'string' && /^(auth|hello)$/i.test(name) && Array.isArray(args);
}
