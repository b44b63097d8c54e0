/**
 * The rows in a client's response. Depending on the client, a response is the rows themselves, an object with `rows`, or an array of the
 * rows and more.
 */
export function rowsOf(response: unknown): readonly Readonly<Record<string, unknown>>[] {
  const rows: unknown = Array.isArray(response) ? response : (response as { readonly rows: unknown }).rows;
  const [first] = rows as readonly unknown[];
  return ((Array.isArray(first) ? first : rows) as readonly object[]).map(inSnakeCase);
}

/** Gives columns the names that they have in the library's SQL. A client may have changed `taken_at` to `takenAt` or `TAKEN_AT`. */
function inSnakeCase(row: object): Readonly<Record<string, unknown>> {
  const nameOf = (column: string): string => column.replace(/(?<=[a-z])[A-Z]/g, '_$&').toLowerCase();
  return Object.fromEntries(Object.entries(row).map(([column, value]) => [nameOf(column), value as unknown]));
}
