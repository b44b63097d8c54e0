/**
 * The user variables that the application may have reset itself. A pool may give each new connection `@tenant = 'main'`, and a method
 * may change that, and restore it in `finally`. Clearing would lose that value, whereas a new connection gets it again.
 */
import { isDeepStrictEqual } from 'node:util';
import { assignmentsOf } from './user-variables.js';

export class VariableResets {
  private readonly reset = new Set<string>();
  /** Per variable: its latest assignment, and the locked calls around all of them. */
  private readonly earlier = new Map<string, { readonly query: unknown; readonly calls: Set<unknown> }>();

  /**
   * Notes a query, also one that is refused or comes after the transaction's end. Any later SET or INTO of a variable may be its reset, unless
   * it repeats the one before, or is the first in a nested call.
   *
   * @param calls - the locked calls around it, the innermost first
   */
  note(sql: string, parameters: unknown, calls: readonly unknown[]): void {
    const query = [sql, parameters].flat();
    for (const { name, isInExpression } of assignmentsOf(sql).variables) {
      const id = idOf(name);
      const earlier = this.earlier.get(id);
      if (
        !isInExpression &&
        earlier?.calls.has(calls[0]) === true &&
        !isDeepStrictEqual(query, earlier.query)
      )
        this.reset.add(id);
      const all = earlier?.calls ?? new Set();
      for (const call of calls) all.add(call);
      this.earlier.set(id, { query, calls: all });
    }
  }

  has(name: string): boolean {
    return this.reset.has(idOf(name));
  }
}

/** The server ignores the case and the quotes of a variable's name. */
function idOf(name: string): string {
  return name.replace(/['"`]/g, '').toLowerCase();
}
