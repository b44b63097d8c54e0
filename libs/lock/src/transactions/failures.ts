/** What the caller of a transactional call is told, where the ORM's own error would mislead. */

/** Marks the error of a hook that ran after the COMMIT. A caller that retries would else do its work twice. */
export function afterTheCommit(error: unknown, hook = 'a hook after the commit'): unknown {
  const note = ` (in ${hook}: the transaction was committed)`;
  if (error instanceof Error && !error.message.endsWith(note))
    Reflect.set(error, 'message', error.message + note);
  return error;
}

/** The failure of a transaction, if the error is an ORM's copy of it. MikroORM wraps all that a query throws in a class of its own. */
export function asLockError(error: unknown, failure: Error | undefined): unknown {
  return failure !== undefined && error instanceof Error && error.message.includes(failure.message)
    ? failure
    : error;
}
