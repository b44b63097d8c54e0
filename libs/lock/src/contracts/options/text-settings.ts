/**
 * Parses options that are given as text, as environment variables are: durations, numbers, booleans and lists. Text that can't be parsed is
 * left as it is, so that the option's validation rejects it by name.
 *
 * An empty text, as in `WAIT_TIME=`, counts as unset. That doesn't apply to addresses, names, prefixes and passwords, because falling back
 * to a default could store the locks somewhere else. An empty `prefix` or password stays empty. An empty `transaction`, `batch`, `strategy`
 * or `url` is an error.
 *
 * `true`, `yes`, `on` and `1` mean true, and `false`, `no`, `off` and `0` mean false. Booleans and choices are case-insensitive. If the ORM
 * has a data source with such a name, `transaction: 'on'` means that data source. With a custom data layer, it means the boolean.
 */

/**
 * Options whose numbers, switches and lists may also be text: `'5000'`, `'30s'`, `'false'`, `'stock, order'`.
 *
 * @publicApi
 */
export type Settings<Options> = {
  [Name in keyof Options]:
    | Options[Name]
    | (Extract<Options[Name], number | boolean | readonly unknown[]> extends never ? never : string);
};

/** How the text of an option is read. A list of words means that the text must be one of them, in any letter case. */
type Kind = keyof typeof READERS | readonly string[];

/** For each option that may be given as text, the type to parse it to, such as `duration` or `boolean`. */
export type SettingKinds<Options> = { readonly [Name in keyof Options]?: Kind };

const MILLISECONDS = new Map<string, number>(
  (
    [
      [1, 'ms msec msecs millisecond milliseconds'],
      [1_000, 's sec secs second seconds'],
      [60_000, 'm min mins minute minutes'],
      [3_600_000, 'h hr hrs hour hours'],
      [86_400_000, 'd day days'],
    ] as const
  ).flatMap(([length, units]) => units.split(' ').map((unit) => [unit, length] as const)),
);

const SWITCHES = new Map<string, boolean>([
  ...['true', 'yes', 'on', '1'].map((word) => [word, true] as const),
  ...['false', 'no', 'off', '0'].map((word) => [word, false] as const),
]);

/** The parser of each kind of option. A parser returns undefined for text that it can't read. */
const READERS = {
  duration: (text: string): number | undefined => numberOf(text) ?? withUnits(text.toLowerCase()),
  seconds: (text: string): number | undefined => {
    const milliseconds = withUnits(text.toLowerCase());
    return milliseconds === undefined ? numberOf(text) : milliseconds / 1_000;
  },
  number: numberOf,
  boolean: (text: string): boolean | undefined => SWITCHES.get(text.toLowerCase()),
  list: (text: string): string[] => text.split(',').map(unquoted).filter(Boolean),
};

/** Parses the options that were given as text. Returns the same object if nothing had to be parsed, or if the options are no object. */
export function parseSettings<Options extends object>(
  options: Settings<Options>,
  kinds: SettingKinds<Options>,
): Options {
  let read = options as Record<string, unknown>;
  if (typeof read !== 'object' || read === null) return options as Options;
  for (const name in kinds) {
    const value = read[name];
    if (typeof value !== 'string') continue;
    const meant = parseSetting(value, kinds[name] ?? 'number');
    if (meant !== value) read = withGettersOf(read, { ...read, [name]: meant });
  }
  return read as Options;
}

/**
 * Makes a copy of the options inherit from the original. The original may be an instance of a class with getters, which a spread doesn't
 * copy.
 */
export function withGettersOf<Options extends object>(given: Options, copy: object): Options {
  if (Object.getPrototypeOf(given) === Object.prototype) return copy as Options;
  // The proxy calls the getters with the original as `this`, because they may read its private fields.
  const inherited = new Proxy(given, { get: (target, name) => Reflect.get(target, name) });
  return Object.setPrototypeOf(copy, inherited) as Options;
}

/**
 * Parses one option if it is text, such as `'30s'` or `'true'`. Empty text becomes undefined. Any value that can't be parsed is returned as
 * it is.
 */
export function parseSetting(value: unknown, kind: Kind): unknown {
  if (typeof value !== 'string') return value;
  const text = unquoted(value);
  if (text === '') return undefined;
  if (typeof kind === 'string') return READERS[kind](text) ?? value;
  return kind.find((choice) => choice.toLowerCase() === text.toLowerCase()) ?? value;
}

/** Whether a value is undefined, or an empty text. */
export function isUnset(value: unknown): boolean {
  return value === undefined || (typeof value === 'string' && unquoted(value) === '');
}

/**
 * Parses the option `tls` or `ssl` of a database or Redis client. The client itself would take the text `'false'` for true, also in
 * `rejectUnauthorized`. Empty text and other values are returned unchanged.
 */
export function tlsOf(value: unknown): unknown {
  if (typeof value !== 'object' || value === null) return parseSetting(value, 'boolean') ?? value;
  return parseSettings<{ rejectUnauthorized?: boolean }>(value, { rejectUnauthorized: 'boolean' });
}

/** Removes the spaces and the pair of quotes that `docker run --env-file` and other tools leave around a value. */
export function unquoted(text: string): string {
  const trimmed = text.trim();
  return /^(["'])((?:(?!\1).)*)\1$/s.exec(trimmed)?.[2]?.trim() ?? trimmed;
}

/** Parses a whole number. Fractions are rejected, because `5.000` and `5,000` mean five in one country and five thousand in another. */
function numberOf(text: string): number | undefined {
  if (text.toLowerCase() === 'infinity') return Infinity;
  return /^\d+(_\d+)*$/.test(text) ? Number(text.replaceAll('_', '')) : undefined;
}

/**
 * Parses a duration such as `30s`, `1.5 h` or `1m30s`. Three decimals are rejected, because `5.000s` means five thousand seconds in some
 * countries. A number that begins with a zero, such as `0.125s`, is unambiguous and accepted.
 */
function withUnits(text: string): number | undefined {
  let [total, end] = [0, 0];
  for (const [part, amount, unit = ''] of text.matchAll(/(0?\.\d+|\d+(?:\.\d\d?)?) *([a-z]+) */gy)) {
    total += Number(amount) * (MILLISECONDS.get(unit) ?? NaN);
    end += part.length;
  }
  return end > 0 && end === text.length && !Number.isNaN(total) ? Math.round(total) : undefined;
}
