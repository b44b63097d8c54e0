/**
 * Shows each statement that a `mysql2` connection is given. It listens in the driver, because the application can use the connection
 * past TypeORM, and `mysql2` has no hook for that. The server runs the statements in the order in which they are shown.
 */
import { randomUUID } from 'node:crypto';

type Listener = (sql: string) => void;

/** A query, or a run of a prepared statement. Other commands, such as a ping, have no text. */
interface Command {
  readonly sql?: string;
  readonly statement?: { readonly query?: string };
}

/**
 * The property with a connection's listeners, which each new proxy of that connection shows too. It is no symbol, because a proxy
 * may expect texts. Each copy of the library has its own.
 */
const LISTENERS: `listeners${string}` = `listeners${randomUUID()}`;

interface Client {
  addCommand?(command: Command): unknown;
  [listeners: typeof LISTENERS]: Set<Listener> | undefined;
}

/** Returns the function that stops listening. Undefined if the driver lacks the private member that each command passes. */
export function listenToStatements(connection: object, listener: Listener): (() => void) | undefined {
  const client = connection as Client;
  const add = client.addCommand?.bind(client);
  if (add === undefined) return undefined;
  const listeners = client[LISTENERS] ?? new Set<Listener>();
  if (client[LISTENERS] === undefined) {
    client[LISTENERS] = listeners;
    // It reads nothing from `client`, because a pool's proxy may refuse that after its release.
    client.addCommand = (command) => {
      const sql = command.sql ?? command.statement?.query;
      if (sql !== undefined) for (const each of listeners) each(sql);
      return add(command);
    };
  }
  listeners.add(listener);
  return () => void listeners.delete(listener);
}
