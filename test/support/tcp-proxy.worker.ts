/** The thread of a `TcpProxy`. It reports its port, and then runs each command on its relay. */
import { parentPort, workerData } from 'node:worker_threads';
import { type Target, TcpRelay } from './tcp-relay';

type Control = Exclude<keyof TcpRelay, 'port'>;

/** A method of the relay, with its arguments. */
export type Command = { [Name in Control]: [Name, ...Parameters<TcpRelay[Name]>] }[Control];

export interface ThreadData {
  readonly target: Target;
  /** Counts the commands that have taken effect, in shared memory. */
  readonly done: Int32Array;
  /** Counts the connections, in shared memory. */
  readonly opened: Int32Array;
}

const { target, done, opened } = workerData as ThreadData;

void TcpRelay.open(target, () => Atomics.add(opened, 0, 1)).then((relay) => {
  parentPort?.on('message', ([name, ...parameters]: Command) => {
    Reflect.apply(relay[name], relay, parameters);
    Atomics.add(done, 0, 1);
    Atomics.notify(done, 0);
  });
  parentPort?.postMessage(relay.port);
});
