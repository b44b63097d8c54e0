/**
 * What a database knows of its tenants: which settings choose the rows of a query, and which stored functions change settings.
 *
 * A setting chooses rows if a policy, a view or a function that returns rows reads it, also through other functions. One that only
 * triggers read, such as the user of an audit log, doesn't.
 */
import { SETTINGS, type ChangedNames } from './connection-settings.js';
import { DEFAULT_DATABASE, variablesSetBy } from './mysql-family/user-variables.js';
import { settingsOfBody } from './postgres/local-settings.js';
import { rowsOf } from './rows.js';
import type { SqlFamily } from './statements.js';

/**
 * - `rows`: it chooses rows.
 * - `defaults`: only the defaults of columns read it, so it may be a tenant or an author.
 * - `hidden`: the database doesn't show this user what its views read.
 */
export type Use = 'rows' | 'defaults' | 'hidden';

interface CatalogDialect {
  /** Answers rows of `kind`, `name` and `body`. The kind is a {@link Use} or `function`. Only functions have a name. */
  readonly question: string;
  /** Answers a row if {@link question} would fail for lack of a right, and with it the transaction. */
  readonly isDenied?: string;
  /** The settings that choose rows in every database. */
  readonly always: readonly string[];
  /** Takes a name or a body in the answer. */
  textOf(value: string): string;
  changedBy(body: string): ChangedNames;
}

const notOfExtension = (catalog: string, oid: string): string =>
  `NOT EXISTS (SELECT FROM pg_depend e WHERE e.classid = '${catalog}'::regclass AND e.objid = ${oid} AND e.deptype = 'e')`;

const CATALOGS: Readonly<Record<SqlFamily, CatalogDialect>> = {
  postgres: {
    // The text of a policy, view or default would wait for a lock on its table. So this reads their stored form, in which the functions
    // 2077 and 3294 are `current_setting`, and 2078 is `set_config`.
    question: `SELECT kind, '' AS name, found[2] AS body FROM (
          SELECT 'rows' AS kind, concat(polqual, polwithcheck) AS tree FROM pg_policy
          UNION ALL SELECT 'rows', ev_action::text FROM pg_rewrite WHERE oid >= 16384 AND ${notOfExtension('pg_class', 'ev_class')}
          UNION ALL SELECT 'defaults', adbin::text FROM pg_attrdef
        ) rules, regexp_matches(tree, ':funcid (2077|3294) [^(]*[(]([^]}]*)', 'g') found
      UNION SELECT CASE WHEN d.classid = 'pg_attrdef'::regclass THEN 'defaults' ELSE 'rows' END, '', p.proname::text
        FROM pg_proc p JOIN pg_depend d ON d.refclassid = 'pg_proc'::regclass AND d.refobjid = p.oid
        WHERE p.oid >= 16384 AND d.classid IN ('pg_policy'::regclass, 'pg_rewrite'::regclass, 'pg_attrdef'::regclass)
      UNION SELECT CASE WHEN proretset THEN 'rows' ELSE 'function' END, proname::text,
          CASE WHEN prosrc <> '' THEN prosrc
            WHEN to_jsonb(p)->>'prosqlbody' ~ ':funcid (2077|2078|3294|[0-9]{5,}) ' THEN pg_get_functiondef(p.oid) ELSE '' END
        FROM pg_proc p JOIN pg_language l ON l.oid = prolang
        WHERE p.oid >= 16384 AND lanname IN ('sql', 'plpgsql') AND prorettype <> 'trigger'::regtype
          AND ${notOfExtension('pg_proc', 'p.oid')}`,
    isDenied: `SELECT 1 AS denied FROM unnest('{pg_policy,pg_rewrite,pg_attrdef,pg_proc,pg_depend,pg_language}'::text[]) name
      WHERE NOT has_table_privilege(name, 'SELECT')`,
    always: ['role', 'session_authorization', 'search_path', 'row_security'],
    textOf: (value) => (value.startsWith('{') ? callWith(value) : value),
    changedBy: settingsOfBody,
  },
  mysql: {
    // A view can read a variable only through a function.
    question: `SELECT CASE WHEN view_definition = '' THEN 'hidden' ELSE 'rows' END AS kind, '' AS name, HEX(view_definition) AS body
        FROM information_schema.views WHERE table_schema = DATABASE()
      UNION SELECT CASE WHEN routine_definition IS NULL THEN 'hidden' ELSE 'function' END, HEX(routine_name), HEX(routine_definition)
        FROM information_schema.routines WHERE routine_schema = DATABASE()`,
    always: [DEFAULT_DATABASE],
    // Its clients differ in how they answer with a long text, and the two views have different collations.
    textOf: (value) => Buffer.from(value, 'hex').toString(),
    changedBy: variablesSetBy,
  },
};

/** @param node - the stored form of an argument of `current_setting`. A text is a list of bytes, of which four give its length. */
function callWith(node: string): string {
  const bytes = /^\{(?:RELABELTYPE :arg \{)?CONST .*\[ (.*) $/
    .exec(node)?.[1]
    .split(' ')
    .slice(4)
    .map(Number);
  return `current_setting(${bytes === undefined ? 'computed' : `'${Buffer.from(bytes).toString()}'`})`;
}

interface Definition {
  readonly kind: string;
  readonly name: string;
  readonly body: string;
}

export class TenantCatalog {
  /** Undefined stands for all custom settings, if a name is computed. */
  private readonly uses = new Map<string | undefined, Use>();
  private readonly bodies = new Map<string, string>();
  private readonly changes = new Map<string, ChangedNames>();
  private readonly dialect: CatalogDialect;

  constructor(family: SqlFamily, definitions: readonly Definition[] = []) {
    this.dialect = CATALOGS[family];
    const ofKind = (use: Use): readonly Definition[] => definitions.filter(({ kind }) => kind === use);
    for (const { name, body } of definitions)
      if (name !== '') this.bodies.set(name, `${this.bodies.get(name) ?? ''};${body}`);
    for (const { name } of ofKind('hidden')) this.changes.set(name, [undefined]);
    const hasViews = definitions.some(({ name }) => name === '');
    if (hasViews && ofKind('hidden').length > 0) this.uses.set(undefined, 'hidden');
    for (const use of ['defaults', 'rows'] as const)
      for (const body of this.withCalled(ofKind(use).map((each) => each.body)))
        for (const name of SETTINGS[family].readBy(body)) this.uses.set(name, use);
    for (const name of this.dialect.always) this.uses.set(name, 'rows');
  }

  /** The settings that have a {@link Use} and that a function can change, as far as their names are known. */
  get names(): readonly string[] {
    return [...this.uses.keys()].filter(
      (name): name is string => name !== undefined && name !== DEFAULT_DATABASE,
    );
  }

  useOf(name: string): Use | undefined {
    return this.uses.get(name) ?? (isCustom(name) ? this.uses.get(undefined) : undefined);
  }

  has(functionName: string): boolean {
    return this.bodies.has(functionName);
  }

  changedBy(functionName: string): ChangedNames {
    if (!this.bodies.has(functionName)) return [];
    const names =
      this.changes.get(functionName) ??
      this.withCalled([functionName]).flatMap((body) => this.dialect.changedBy(body));
    this.changes.set(functionName, names);
    return names;
  }

  /** The texts, and the bodies of all functions that they may call. */
  private withCalled(texts: readonly string[]): readonly string[] {
    const all = new Set(texts);
    for (const text of all) {
      for (const word of text.toLowerCase().match(/[\p{L}\w$]+/gu) ?? []) {
        const body = this.bodies.get(word);
        if (body !== undefined) all.add(body);
      }
    }
    return [...all];
  }
}

/** Whether it is one that an application or extension has named. Only the catalog knows the {@link Use} of those. */
export function isCustom(name: string): boolean {
  return name.includes('.') || name.startsWith('@');
}

export async function askTenantCatalog(
  family: SqlFamily,
  send: (sql: string) => Promise<unknown>,
): Promise<TenantCatalog> {
  const { isDenied } = CATALOGS[family];
  if (isDenied !== undefined && rowsOf(await send(isDenied)).length > 0)
    return new TenantCatalog(family, [{ kind: 'hidden', name: '', body: '' }]);
  const textOf = (value: unknown): string => CATALOGS[family].textOf(String(value));
  const definitions = rowsOf(await send(CATALOGS[family].question)).map(({ kind, name, body }) => ({
    kind: String(kind),
    name: textOf(name).toLowerCase(),
    body: textOf(body),
  }));
  return new TenantCatalog(family, definitions);
}
