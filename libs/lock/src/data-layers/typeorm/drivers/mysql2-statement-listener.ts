/**
 * Reports each statement that is sent on a `mysql2` connection, in the order in which the server runs them. This patches the connection
 * itself, because the application can use the connection without TypeORM, and `mysql2` has no hook for statements.
 */
import { randomUUID } from 'node:crypto';

type Listener = (sql: string) => void;

/** A command of `mysql2`: a query has `sql`, and the run of a prepared statement has `statement`. Others, such as a ping, have neither. */
interface Command {
  readonly sql?: string;
  readonly statement?: { readonly query?: string };
}

/**
 * The name of the property in which a `mysql2` connection stores the functions that listen to its statements. A `WeakMap` wouldn't work,
 * because the connection may arrive wrapped in a new proxy each time. The name is a string, because such a proxy may not expect a symbol.
 * It is random, so that two copies of this library don't share the property.
 */
const LISTENERS: `listeners${string}` = `listeners${randomUUID()}`;

interface Client {
  addCommand?(command: Command): unknown;
  [listeners: typeof LISTENERS]: Set<Listener> | undefined;
}

/**
 * Calls the listener with each statement of the connection, and returns the function that stops listening. Returns undefined if this
 * version of the driver lacks the private method `addCommand`.
 */
export function listenToStatements(connection: object, listener: Listener): (() => void) | undefined {
  const client = connection as Client;
  const add = client.addCommand?.bind(client);
  if (add === undefined) return undefined;
  const listeners = client[LISTENERS] ?? new Set<Listener>();
  if (client[LISTENERS] === undefined) {
    client[LISTENERS] = listeners;
    // This wrapper reads nothing from `client`, because `client` may be a pool's proxy, which may throw once it has been released.
    client.addCommand = (command) => {
      const sql = command.sql ?? command.statement?.query;
      if (sql !== undefined) for (const each of listeners) each(sql);
      return add(command);
    };
  }
  listeners.add(listener);
  return () => void listeners.delete(listener);
}
