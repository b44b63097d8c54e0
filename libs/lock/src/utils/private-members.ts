/** Checks that another package still has the private members that the library uses, because any new version may rename them. */

/**
 * Returns the paths that the object lacks.
 *
 * @param paths - such as `session.prepareQuery`, or `getExecutor().plugins` for a member of what a method returns
 */
export function missingMembers(object: unknown, paths: readonly string[]): readonly string[] {
  return paths.filter((path) => path.split('.').reduce(memberOf, object) === undefined);
}

function memberOf(object: unknown, step: string): unknown {
  const member = (object as Readonly<Record<string, unknown>> | null | undefined)?.[step.replace('()', '')];
  if (!step.endsWith('()')) return member;
  return typeof member === 'function' ? member.call(object) : undefined;
}

/** Whether an object's class has these methods. It asks the prototype, because a provider may be a proxy that answers every name. */
export function hasMethods(instance: unknown, ...names: readonly string[]): instance is object {
  if (typeof instance !== 'object' || instance === null) return false;
  const prototype = Object(Object.getPrototypeOf(instance)) as object;
  return names.every((name) => name in prototype);
}

/**
 * The message for a package that lacks private members.
 *
 * @param loss - a sentence that says what doesn't work without these members
 */
export function missingMembersText(packageName: string, missing: readonly string[], loss: string): string {
  return (
    `This version of ${packageName} has no ${missing.join(', ')}, which nestjs-distributed-lock uses. ${loss} ` +
    `Go back to the version of ${packageName} that you had, or update nestjs-distributed-lock.`
  );
}

/**
 * A sentence for the error about an unsupported version of an ORM ({@link missingMembersText}). It says what goes wrong if the library
 * can't see that ORM's transactions.
 */
export const EARLY_RELEASE =
  'A lock inside one of its transactions is released before the commit, so the next holder can read old data, and afterCommit() ' +
  "doesn't wait for that commit. Take the lock before the transaction.";
