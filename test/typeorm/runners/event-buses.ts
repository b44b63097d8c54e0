/** The usual subscribers that collect the events of a transaction, and publish them after its outermost commit. */
import { AsyncLocalStorage } from 'node:async_hooks';
import type { EntitySubscriberInterface } from 'typeorm';

export const unitOfWork = new AsyncLocalStorage<string[]>();

interface Runner {
  readonly isTransactionActive: boolean;
  readonly data: {
    list?: string[];
    all?: string[];
    box?: { events: string[] };
    set?: Set<string>;
    depth: number;
  };
}
type Event = { readonly queryRunner: Runner; readonly entity: { buyer: string } };
type Bus = (sent: string[]) => Record<string, (event: Event) => void>;

const atEnd =
  (hook: (data: Runner['data'], runner: Runner) => unknown) =>
  ({ queryRunner }: Event) =>
    void (queryRunner.isTransactionActive || hook(queryRunner.data, queryRunner));

export const BUSES: Readonly<Record<string, Bus>> = {
  'a list that the end deletes': (sent) => ({
    afterInsert: ({ queryRunner: { data }, entity }) => void (data.list ??= []).push(entity.buyer),
    afterTransactionCommit: atEnd((data) => (sent.push(...(data.list ?? [])), delete data.list)),
    afterTransactionRollback: atEnd((data) => delete data.list),
  }),
  'an object that the start makes': (sent) => ({
    beforeTransactionStart: ({ queryRunner: { data } }) => void (data.box ??= { events: [] }),
    afterInsert: ({ queryRunner: { data }, entity }) => void data.box?.events.push(entity.buyer),
    afterTransactionCommit: atEnd((data) => sent.push(...(data.box?.events.splice(0) ?? []))),
  }),
  'a count of the depth': (sent) => ({
    afterTransactionStart: ({ queryRunner: { data } }) => void (data.depth = (data.depth ?? 0) + 1),
    afterInsert: ({ queryRunner: { data }, entity }) => void (data.all = [...(data.all ?? []), entity.buyer]),
    afterTransactionCommit: ({ queryRunner: { data } }) =>
      void (--data.depth || sent.push(...(data.all ?? []))),
    afterTransactionRollback: ({ queryRunner: { data } }) => void --data.depth,
  }),
  'a set that is made at depth 1': (sent) => ({
    afterTransactionStart({ queryRunner }) {
      if (Reflect.get(queryRunner, 'transactionDepth') === 1) queryRunner.data.set ??= new Set();
    },
    afterInsert: ({ queryRunner: { data }, entity }) => void data.set?.add(entity.buyer),
    afterTransactionCommit: atEnd((data) => (sent.push(...(data.set ?? [])), data.set?.clear())),
  }),
  'a map by runners': (sent) => {
    const lists = new WeakMap<Runner, string[]>();
    return {
      afterTransactionStart: ({ queryRunner }) => void lists.set(queryRunner, lists.get(queryRunner) ?? []),
      afterInsert: ({ queryRunner, entity }) => void lists.get(queryRunner)?.push(entity.buyer),
      afterTransactionCommit: atEnd((_, runner) => sent.push(...(lists.get(runner) ?? []))),
    };
  },
  'an async context': (sent) => ({
    afterInsert: ({ entity }) => void unitOfWork.getStore()?.push(entity.buyer),
    afterTransactionCommit: atEnd(() => sent.push(...(unitOfWork.getStore()?.splice(0) ?? []))),
  }),
};

/** Adds all buses. Returns a function that tells what each has published. */
export function addBuses(subscribers: EntitySubscriberInterface[]): () => Record<string, string[]> {
  const lists = Object.entries(BUSES).map(([name, bus]) => {
    const sent: string[] = [];
    subscribers.push(bus(sent));
    return [name, sent] as const;
  });
  return () => Object.fromEntries(lists.map(([name, sent]) => [name, sent.toSorted()]));
}
