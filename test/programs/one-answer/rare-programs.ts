/** Programs that only one in hundreds of generated ones resembles. Each run begins with them. */
import { QUEUES } from './job-queues';
import type { Body, Form, Step } from './sales';
import type { Part, Setting, Tenancy } from './tenants';

const call = (transaction: boolean, ...body: Body): Step => ({ do: 'call', key: 'a', transaction, body });
const keeping = (...body: Body): Step => ({ ...call(true, ...body), keeps: true }) as Step;
const transaction = (form: Form, ...body: Body): Step => ({ do: 'transaction', form, body });
const sell = (...body: Body): Step => ({ do: 'sell', by: 'sql', body });
const caught = (...body: Body): Step => ({ do: 'catch', body });
const EMIT = { do: 'emit', by: 'emit', key: 'a', transaction: false } as const;
const ABANDON: Step = { do: 'abandon' };
const THROW: Step = { do: 'throw' };

export const RARE_SALES: readonly Step[] = [
  // The rollback of a savepoint is not the end of its transaction.
  transaction('callback', call(false, sell()), caught(transaction('callback', THROW))),
  // PostgreSQL answers a COMMIT with a rollback.
  transaction('callback', call(false, sell(), { do: 'afterCommit' }, { do: 'fail' })),
  // A listener has its sender's transaction in its async context, and not in its event.
  call(false, transaction('callback', sell(EMIT))),
  // A transaction that is only an argument has a listener beside it, or a call that throws.
  transaction('argument', call(false, sell(EMIT))),
  transaction('argument', caught(call(true, sell(), THROW))),
  // The lock is lost before the commit of a transaction that was begun elsewhere, once the layer has had a transactional call.
  call(false, transaction('closure', sell(), { do: 'lose' })),
  // A write has failed or was rolled back, so the one after the loss is still the first.
  call(false, { do: 'fail' }, sell({ do: 'lose' })),
  call(false, caught(call(true, sell(), THROW)), sell({ do: 'lose' })),
  // A function follows a read under READ COMMITTED, which keeps no snapshot.
  transaction(
    'callback',
    { ...call(false, sell()), key: 'b' } as Step,
    call(false, { do: 'sell', by: 'function', body: [] }),
  ),
  // The write of a nested transactional call is stored only by the COMMIT, which comes after the loss.
  call(false, transaction('callback', { ...call(true, sell()), key: 'b' } as Step, sell(), { do: 'lose' })),
  // A savepoint is released, and then rolled back with the one around it.
  call(true, sell(), caught(transaction('callback', transaction('callback', { do: 'afterCommit' }), THROW))),
  // emitAsync() doesn't wait for these listeners.
  call(true, sell({ ...EMIT, by: 'async' }), sell({ ...EMIT, by: 'nextTick', transaction: true })),
  // A sale is still running when its savepoint, its nested call or its call throws.
  call(true, caught(transaction('callback', ABANDON)), caught(call(true, ABANDON)), sell()),
  call(true, ABANDON),
  // Each call decides for its own savepoint whether an error undoes it.
  keeping(sell(), { do: 'afterCommit' }, caught(keeping(sell(), THROW)), call(true, sell(), THROW)),
  call(true, sell(), keeping(sell(), { do: 'afterCommit' }, THROW)),
  // Each kind of queue gets a job after a write.
  call(true, sell(), ...QUEUES.map((queue): Step => ({ do: 'job', queue }))),
];

/** The listeners of this import need twelve seconds in all, which is longer than a commit waits for one. */
export const SLOW_IMPORT: Step = call(
  true,
  ...Array.from({ length: 12 }, () => sell({ ...EMIT, transaction: true, pause: 1_000 })),
);

const [A, B] = (['a', 'b'] as const).map((value): Setting => ({ do: 'set', name: 'tenant', value }));
const [ON, ADMIN] = (['on', 'admin'] as const).map((value): Setting => ({
  do: 'set',
  name: 'bypass',
  value,
}));
const part = (kind: Part['do'], chooses: Setting | undefined, ...body: Part['body']): Part => ({
  do: kind,
  chooses,
  byHook: false,
  body: [...body, { do: 'read' }],
  throws: false,
});
const byHook = (given: Part): Part => ({ ...given, byHook: true });

export const RARE_TENANTS: Readonly<Record<Tenancy, readonly Part[]>> = {
  'a setting and a bypass': [
    // A transaction chooses the tenant that code further out has, below the bypass of a transaction or of a hook.
    part('call', A, part('transaction', ON, part('transaction', A))),
    byHook(part('call', ADMIN, A, part('transaction', A))),
  ],
  // The reset of a runner would take the method's role away.
  'a role alone': [part('call', A, part('runner', A))],
  'a role and a bypass': [part('call', ON, part('transaction', B))],
  'a schema': [
    // A second transaction reads beside one in which a later lock has set a tenant, or has written.
    part('call', A, part('call', undefined, A, part('transaction', B))),
    part('call', A, part('call', undefined, { do: 'write' }, part('transaction', B))),
  ],
};
