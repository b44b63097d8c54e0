/** What the patched methods of a `QueryRunner` do. `../patches.ts` says why. */
import { Readable } from 'node:stream';
import { currentFrame, nodesOf } from '../../../core/tree/frames.js';
import { noteProgress } from '../../../core/tree/waits.js';
import { carriers } from '../../../transactions/carriers.js';
import { isJoined, recordOf } from '../data-source-record.js';
import { sourceOf, type Runner } from '../private-members.js';
import { ApplicationLink, applicationLinkOf } from './application-link.js';
import { sendUnjoined } from './unjoined-queries.js';

/** Calls TypeORM's own method with the original parameters, on any runner and with any text. */
type Native<T> = (runner: Runner, sql: string) => Promise<T>;

/** @param query - TypeORM's own `query` of the runner */
export function noteBegin(runner: Runner, isolation: string | undefined, query: Runner['query']): void {
  const record = recordOf(sourceOf(runner));
  if (runner.isTransactionActive || !record.isPatched) return;
  const { transaction } = new ApplicationLink(
    record,
    runner,
    isolation ?? record.dataSource.options.isolationLevel,
    query,
  );
  const carried = { transaction };
  carriers.set(runner, carried).set(runner.manager ?? runner, carried);
}

export function sendQuery(runner: Runner, sql: string, native: Native<unknown>): Promise<unknown> {
  const joined = isJoined(runner) ? runner.joinedTransaction : undefined;
  // A joined runner has passed the gate of its transaction already.
  if (joined?.begunBy === 'lock') return native(runner, sql);
  const own = applicationLinkOf(runner);
  const sendOn = (other: Runner) => (text: string) => native(other, text);
  const send = (): Promise<unknown> => own?.receive(sql, sendOn(runner)) ?? native(runner, sql);
  if (currentFrame() === undefined) return send();
  noteProgress(nodesOf(currentFrame()));
  return sendUnjoined({ sql, runner, own: joined ?? own?.transaction, send, sendOn });
}

export function openStream(runner: Runner, sql: string, native: Native<Readable>): Promise<Readable> {
  const joined = isJoined(runner) ? runner.joinedTransaction : undefined;
  if (joined?.begunBy === 'lock') return native(runner, sql);
  const own = applicationLinkOf(runner);
  const send = (): Promise<Readable> =>
    own?.receiveStream(sql, (text) => native(runner, text)) ?? native(runner, sql);
  // A stream that joins is read into memory, because the loop over it may send queries on the connection that it has joined.
  const sendOn = (other: Runner) => async (text: string) =>
    Readable.from(await (await native(other, text)).toArray());
  return sendUnjoined({ sql, runner, own: joined ?? own?.transaction, send, sendOn });
}

export async function releaseRunner(runner: Runner, release: () => Promise<void>): Promise<void> {
  const link = applicationLinkOf(runner);
  if (link !== undefined) await link.released();
  return release();
}
