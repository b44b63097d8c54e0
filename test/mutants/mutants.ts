/** One way to break the lock, and the test that must fail. */
export interface Mutant {
  /** What the broken lock does. */
  readonly name: string;
  readonly edits: readonly Edit[];
  readonly caughtBy: NamedTest;
}

export interface Edit {
  readonly file: string;
  /** Occurs exactly once in the file. If it doesn't any more, rewrite the mutant. */
  readonly find: string;
  readonly replace: string;
}

export interface NamedTest {
  readonly file: string;
  /** The end of the titles around it, for a test that runs in several setups. */
  readonly within?: string;
  /** The beginning of its title. */
  readonly title: string;
  /** The reason that the failure must give. A test that fails for another reason has not noticed the mutant. */
  readonly because: RegExp;
  /** Whether it runs with every ORM on the database of `within`, and must fail with each. */
  readonly isOfEveryOrm?: boolean;
}

const LOCK = 'libs/lock/src';
const REDIS = `${LOCK}/stores/redis`;
const CORE = `${REDIS}/core/lock-core.ts`;
const SCRIPTS = `${REDIS}/core/scripts`;
const QUORUM = `${LOCK}/stores/quorum`;

const ROUND = {
  file: 'test/fault/rounds/redis.fault.guard.spec.ts',
  title: 'keeps exclusion, order, tokens and progress under all faults',
};

const OVERTAKEN = /order is broken: .+ came first and was waiting/;
const TWO_HOLDERS = /exclusion is broken: .+ while it is still/;

export const MUTANTS: readonly Mutant[] = [
  {
    name: 'serves who waits in no order',
    edits: [
      {
        file: `${SCRIPTS}/sync.lua`,
        find: "if ticket == '0' then ticket = following(lock.counter) end",
        replace: "if ticket == '0' then ticket = string.format('%016.0f', math.random(1, 1000000)) end",
      },
    ],
    caughtBy: { ...ROUND, because: OVERTAKEN },
  },
  {
    name: 'publishes a grant on the former master, too',
    edits: [{ file: `${SCRIPTS}/includes/hand-off.lua`, find: 'redis.REPL_NONE', replace: 'redis.REPL_ALL' }],
    caughtBy: {
      file: 'test/maintenance/redis-topology.guard.spec.ts',
      title: 'stores the grant of a waiter on the former master',
      because: /Expected substring: "\d{16}"/,
    },
  },
  {
    name: 'publishes a grant without saving it while a slot moves',
    edits: [
      {
        file: `${SCRIPTS}/includes/hand-off.lua`,
        find: "redis.pcall('ZRANGE'",
        replace: "redis.call('ZRANGE'",
      },
    ],
    caughtBy: {
      file: 'test/maintenance/published-grants.guard.spec.ts',
      title: 'saves every published grant while its slot moves',
      because: /"isUnsaved": true/,
    },
  },
  {
    name: 'serves the last first, in memory',
    edits: [
      {
        file: `${LOCK}/utils/arrival-queue.ts`,
        find: 'return this.head?.item;',
        replace: 'return this.tail?.item;',
      },
    ],
    caughtBy: {
      file: 'test/fault/rounds/memory.fault.guard.spec.ts',
      title: ROUND.title,
      because: OVERTAKEN,
    },
  },
  {
    name: 'ignores the limits of the holders, in memory',
    edits: [
      {
        file: `${LOCK}/utils/fifo-mutex.ts`,
        find: 'Math.min(limit, this.limits[0] ?? Infinity)',
        replace: 'limit',
      },
    ],
    caughtBy: {
      file: 'test/contract/memory.contract.spec.ts',
      title: 'applies the smallest limit of all holders',
      because: /no other call gets the lock/,
    },
  },
  {
    name: 'keeps readers waiting for a writer that gave up, in memory',
    edits: [
      {
        file: `${LOCK}/utils/fifo-mutex.ts`,
        find: 'reject(signal.reason as Error);\n          this.admitWaiters();',
        replace: 'reject(signal.reason as Error);',
      },
    ],
    caughtBy: {
      file: 'test/contract/memory.contract.spec.ts',
      title: 'grants waiting readers when the writer before them gives up',
      because: /calls from 2 on get the lock/,
    },
  },
  {
    name: 'lets a reader write inside its own shared lock',
    edits: [
      {
        file: `${LOCK}/core/call-tree/hold.ts`,
        find: 'if ((wanted ?? 1) >= (held ?? 1)) return;',
        replace: 'if (key !== undefined) return;',
      },
    ],
    caughtBy: {
      file: `${LOCK}/core/execution/lock-executor.spec.ts`,
      title: 'refuses a nested call with a lower limit',
      because: /LockConfigurationError/,
    },
  },
  {
    name: 'grants a lock that is held',
    edits: [
      {
        file: `${SCRIPTS}/sync.lua`,
        find: "if not ARGV[4] and (not state or #state == 16 and string.find(state, '^%d+$')) then",
        replace: "if not state or #state == 16 or string.sub(state, 17, 17) == '-' then",
      },
    ],
    caughtBy: { ...ROUND, because: TWO_HOLDERS },
  },
  {
    name: 'releases a lock without asking whose it is',
    edits: [
      {
        file: `${SCRIPTS}/sync.lua`,
        find: 'local closed = at and',
        replace: "local closed = ARGV[3] and '0' or at and",
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/scripts.spec.ts',
      title: 'leave the next holder alone when a release arrives late, and twice',
      because: /Expected: "B_+1"\nReceived: undefined/,
    },
  },
  {
    name: 'does not renew',
    edits: [
      {
        file: CORE,
        find: 'if (now < grant.renewAt) return;',
        replace: 'return;',
      },
    ],
    caughtBy: {
      file: ROUND.file,
      title: 'keeps its promises when nothing happens',
      because: /renewal is broken: .+ though nothing had happened/,
    },
  },
  {
    name: 'counts tokens anew after a restart without data',
    edits: [
      {
        file: `${SCRIPTS}/sync.lua`,
        find: 'local token = micros',
        replace: "local token = '0000000000000001'",
      },
      {
        file: `${SCRIPTS}/sync.lua`,
        find: 'if state and state >= micros then',
        replace: 'if state then',
      },
      {
        file: `${SCRIPTS}/includes/state.lua`,
        find: 'if micros > counter then return micros end',
        replace: '',
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/redis-lock.strategy.spec.ts',
      title: 'gives a higher token after a restart without data',
      because: /Expected: > \d+/,
    },
  },
  {
    name: 'keeps a grant that arrives when the wait is over',
    edits: [
      {
        file: CORE,
        find: 'if (entries.length === 0) this.addRelease(token);',
        replace: 'if (entries.length === 0) continue;',
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/redis-lock.strategy.spec.ts',
      title: 'hands the lock off when a wait ends during its grant',
      because: /LockBusyError: /,
    },
  },
  {
    name: 'sends nothing again after a reconnect',
    edits: [
      { file: CORE, find: 'of this.entries.values()) this.markUnsent(entry)', replace: 'of []) void entry' },
    ],
    caughtBy: {
      file: `${REDIS}/core/lock-core.spec.ts`,
      title: 'sends everything again with its tickets when the connection breaks while three calls wait',
      because: /\+ Array \[\]/,
    },
  },
  {
    name: 'releases before the commit',
    edits: [
      {
        file: `${LOCK}/transactions/call-transactions.ts`,
        find: 'call.assertHeld();',
        replace: 'await call.release();',
      },
    ],
    caughtBy: {
      file: `${LOCK}/core/execution/lock-executor.spec.ts`,
      title: 'is committed before the lock is released',
      because: /- +"commit",\n +"release stock:1",\n\+ +"commit",/,
    },
  },
  {
    name: 'gives a lock at once that Redis may have forgotten',
    edits: [
      {
        file: `${SCRIPTS}/sync.lua`,
        find: 'if ends and ends > now then',
        replace: 'if false then',
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/scripts.spec.ts',
      title: 'grant nothing for one ttl when a process has a ticket that Redis never gave',
      because: /Expected: true\nReceived: false/,
    },
  },
  {
    name: 'brings a released lock back by a late extension',
    edits: [
      {
        file: `${SCRIPTS}/extend.lua`,
        find: 'if lost and lock.counter >= last and not isGracePeriod then',
        replace: 'if false then',
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/scripts.spec.ts',
      title: 'leave a released lock free when an extension arrives late',
      because: /Expected: "X"\nReceived: "E"/,
    },
  },
  {
    name: 'shortens a lease by a late extension',
    edits: [
      {
        file: `${SCRIPTS}/extend.lua`,
        find: 'if ends > ours.ends then ours.ends = ends end',
        replace: 'ours.ends = ends',
      },
    ],
    caughtBy: {
      file: 'test/properties/redis-scripts.model.guard.spec.ts',
      title: 'do the same as the model, in any order, repeated, with a jumping clock',
      // The same reply, except for the end of the lease.
      because: /- +"reply": "(E[-+]\d{13})\d{13}",\n- +"state": .+\n\+ +"reply": "\1\d{13}",/,
    },
  },
  {
    name: 'suspects no process, and so loses a lease to each entry of a vanished machine',
    edits: [
      {
        file: `${SCRIPTS}/includes/state.lua`,
        find: 'local function suspect(lock, process)',
        replace: 'local function suspect(lock, process)\n  if lock then return end',
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/scripts.spec.ts',
      title: 'lose one lease, not one per entry, to a machine that vanished with open sockets',
      because: /Expected: \[2\]\nReceived: undefined/,
    },
  },
  {
    name: 'lets a call that does not wait pass the queue',
    edits: [
      {
        file: `${SCRIPTS}/sync.lua`,
        find: 'local more = lock.queued and',
        replace: 'local more = lock.queued and waits and',
      },
      {
        file: `${SCRIPTS}/sync.lua`,
        find: 'and not waits and not lock.queued',
        replace: 'and not waits',
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/scripts.spec.ts',
      title: 'let no non-waiting call pass the queue when a lease expired',
      because: /Expected: "B_+1"\nReceived: undefined/,
    },
  },
  {
    name: 'does not tell the holder when the lease is over',
    edits: [
      {
        file: CORE,
        find: 'if (now >= grant.deadline) this.endGrant',
        replace: 'if (now < 0) this.endGrant',
      },
    ],
    caughtBy: {
      file: 'test/stores/redis/redis-lock.strategy.spec.ts',
      title: 'aborts the signal before other calls can get the lock, when Redis is down',
      because: /Expected: true\s+Received: false/,
    },
  },
  {
    name: 'takes one node of a quorum for a majority',
    edits: [
      {
        file: `${QUORUM}/quorum-client.ts`,
        find: 'return await this.takes.extend(',
        replace:
          'const anyone = this.clients[Math.floor(Math.random() * this.clients.length)];\n' +
          '    return await new RedlockPackage([anyone], { retryCount: 0 }, { extendScript: () => TAKE_SCRIPT }).extend(',
      },
    ],
    caughtBy: {
      file: 'test/fault/rounds/quorum.fault.guard.spec.ts',
      title: ROUND.title,
      because: TWO_HOLDERS,
    },
  },
  {
    name: 'locks nothing in the database',
    edits: [
      {
        file: `${LOCK}/sql/postgres/postgres-routines.ts`,
        find: 'pg_try_advisory_xact_lock(own_key)',
        replace: 'pg_try_advisory_xact_lock_shared(own_key)',
      },
    ],
    caughtBy: {
      file: 'test/fault/rounds/typeorm-postgres.fault.guard.spec.ts',
      title: ROUND.title,
      because: TWO_HOLDERS,
    },
  },
];
