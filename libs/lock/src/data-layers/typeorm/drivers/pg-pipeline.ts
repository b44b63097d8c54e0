/**
 * Reads the state of a `pg` client in pipeline mode, in which the client sends each query at once instead of waiting for the previous
 * response. Only the application switches that mode on, with `extra: { pipeline: true }`, because it refuses streams and confuses some
 * tracers.
 */

/** The members of a client that tell which queries have left. The native client and releases before 8.23 lack some of them. */
export interface PipelinedClient {
  readonly pipeline?: boolean;
  getTransactionStatus(): string | null;
  readonly _activeQuery?: SentQuery | null;
  readonly _sentQueryQueue?: readonly SentQuery[];
}

interface SentQuery {
  readonly text?: string;
}

export function isInPipelineMode(client: PipelinedClient): boolean {
  return client.pipeline === true && client._sentQueryQueue !== undefined;
}

/**
 * Calls `send`, which passes `text` to the client, and tells whether further queries may follow before the response has come.
 *
 * They may not if the text has not left yet. A wrapper of `client.query` may delay it, for example until a SET has its response, and a
 * write could then overtake its SAVEPOINT. Nor may they follow after a failed query, because the server will refuse the text.
 */
export function sendAhead<T>(
  client: PipelinedClient,
  text: string,
  send: () => T,
): { readonly response: T; readonly mayBeFollowed: boolean } {
  const before = newestQuery(client);
  const response = send();
  const newest = newestQuery(client);
  const hasLeft = newest !== before && newest?.text?.includes(text) === true;
  // The status changes only with the server's "ready" message. Between an error and that message, the client has no active query.
  const hasFailed = client._activeQuery === null || client.getTransactionStatus() === 'E';
  return { response, mayBeFollowed: hasLeft && !hasFailed };
}

function newestQuery(client: PipelinedClient): SentQuery | undefined {
  return client._sentQueryQueue?.at(-1) ?? client._activeQuery ?? undefined;
}
