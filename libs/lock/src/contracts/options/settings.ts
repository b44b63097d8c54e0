/**
 * Options as people type them. The environment has only text, so a duration, number, switch or list may be a string.
 * `fromText` reads what is unambiguous. It leaves the rest as it is, so that the check of each option refuses it by name.
 *
 * An empty text is unset, as `WAIT_TIME=` in a `.env` file is. Addresses, names, prefixes and passwords have no kind here, because
 * their defaults would lock in another place. So an empty `prefix` or password stays empty, and an empty `transaction`, `batch`,
 * `strategy` or `url` is an error.
 *
 * `true`, `yes`, `on` and `1` mean true, and `false`, `no`, `off` and `0` mean false. Switches and choices are case-insensitive. A data
 * source with such a name wins as the value of `transaction` if its ORM knows the name. With a custom data layer, the switch wins.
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

/** What a text stands for. A list of words is a choice among them, in any case. */
type Kind = keyof typeof READERS | readonly string[];

/** The kind of each option that may be text. */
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

/** Each returns undefined for text that it can't read. */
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

/** Returns the options with their text read: the same object if that changes nothing, or if it is no object. */
export function fromText<Options extends object>(
  options: Settings<Options>,
  kinds: SettingKinds<Options>,
): Options {
  let read = options as Record<string, unknown>;
  if (typeof read !== 'object' || read === null) return options as Options;
  for (const name in kinds) {
    const value = read[name];
    if (typeof value !== 'string') continue;
    const meant = valueOf(value, kinds[name] ?? 'number');
    if (meant !== value) read = withGettersOf(read, { ...read, [name]: meant });
  }
  return read as Options;
}

/** Lets a copy of options inherit from them, because they may be an instance of a class with getters. */
export function withGettersOf<Options extends object>(given: Options, copy: object): Options {
  if (Object.getPrototypeOf(given) === Object.prototype) return copy as Options;
  // The proxy calls the getters on that instance.
  const inherited = new Proxy(given, { get: (target, name) => Reflect.get(target, name) });
  return Object.setPrototypeOf(copy, inherited) as Options;
}

/** {@link fromText} for a single value. */
export function valueOf(value: unknown, kind: Kind): unknown {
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

/** The option `tls` or `ssl` of a client, which would take `'false'` for true. The same value if it has no text, or is empty. */
export function tlsOf(value: unknown): unknown {
  if (typeof value !== 'object' || value === null) return valueOf(value, 'boolean') ?? value;
  return fromText<{ rejectUnauthorized?: boolean }>(value, { rejectUnauthorized: 'boolean' });
}

/** Without the spaces and the pair of quotes that `docker run --env-file` and others leave around a value. */
export function unquoted(text: string): string {
  const trimmed = text.trim();
  return /^(["'])((?:(?!\1).)*)\1$/s.exec(trimmed)?.[2]?.trim() ?? trimmed;
}

/** Whole numbers only, because `5.000` and `5,000` mean five in one country and five thousand in another. */
function numberOf(text: string): number | undefined {
  if (text.toLowerCase() === 'infinity') return Infinity;
  return /^\d+(_\d+)*$/.test(text) ? Number(text.replaceAll('_', '')) : undefined;
}

/** `30s`, `1.5 h`, `1m30s`. Three decimals are as ambiguous as in {@link numberOf}, unless a zero leads them. */
function withUnits(text: string): number | undefined {
  let [total, end] = [0, 0];
  for (const [part, amount, unit = ''] of text.matchAll(/(0?\.\d+|\d+(?:\.\d\d?)?) *([a-z]+) */gy)) {
    total += Number(amount) * (MILLISECONDS.get(unit) ?? NaN);
    end += part.length;
  }
  return end > 0 && end === text.length && !Number.isNaN(total) ? Math.round(total) : undefined;
}
