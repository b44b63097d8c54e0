import type { Edit } from './subject';

/** A bug in the core or in a script. The simulator must notice it. */
export interface PlantedBug {
  /** What the broken lock does. */
  readonly name: string;
  readonly edits: readonly Edit[];
}

const core = (find: string, replace: string): Edit => ({ file: 'lock-core.ts', find, replace });
const route = (find: string, replace: string): Edit => ({ file: 'lock-route.ts', find, replace });
const sync = (find: string, replace: string): Edit => ({ file: 'sync.lua', find, replace });
const extend = (find: string, replace: string): Edit => ({ file: 'extend.lua', find, replace });

export const PLANTED_BUGS: readonly PlantedBug[] = [
  // The way to the server.
  {
    name: 'does not follow a lock whose slot has moved',
    edits: [route('if (isFirst) this.redirected(error);', '')],
  },
  {
    name: 'does not wake the core in time',
    edits: [route('if (now >= core.wakeAt) core.tick(now);', '')],
  },
  // The core.
  {
    name: 'prolongs a lease further with each renewal',
    edits: [core('grant.leaseToRenew(now)', '2 * grant.leaseToRenew(now)')],
  },
  {
    name: 'prolongs a lease further with each confirmation',
    edits: [
      core(
        'grant.extend(now + duration, now)',
        'grant.extend(Math.max(now + duration, grant.deadline + 10), now)',
      ),
    ],
  },
  {
    name: 'confirms a lease by the reply to an earlier renewal',
    edits: [{ file: 'grant.ts', find: 'sentAt < this.extendedAt', replace: 'false' }],
  },
  {
    name: 'drops a holdAtLeast that it leaves to Redis',
    edits: [core('if (isLeftToRedis) this.endGrant(grant);', 'if (isLeftToRedis) grant.keptUntil = 0;')],
  },
  {
    name: 'accepts answers of an old conversation',
    edits: [
      core(
        'else if (command.conversation === this.conversation) this.onSynced',
        'else if (true) this.onSynced',
      ),
    ],
  },
  {
    name: 'does not ask again after its grant was written again',
    edits: [core('if (isReclaimed) this.resendEntries();', '')],
  },
  {
    name: 'sends nothing again after a reconnect',
    edits: [core('for (const entry of this.entries.values()) this.markUnsent(entry);', '')],
  },
  {
    name: 'lets any answer end the wait for the first one',
    edits: [
      core(
        "if (isFirstTry) this.subscription = 'none';\n    if (tried",
        "this.subscription = 'none';\n    if (tried",
      ),
    ],
  },
  {
    name: 'counts a lease from the answer',
    edits: [core('acceptGrants(report, command.sentAt', 'acceptGrants(report, now')],
  },
  {
    name: 'counts a renewed lease from the answer',
    edits: [core('renewed(command.sentAt', 'renewed(now')],
  },
  {
    name: 'counts the lease of a message from when it is read',
    edits: [core('Math.min(now, earliest)', '(earliest, now)')],
  },
  {
    name: 'leaves entries without waiters in the queue',
    edits: [core('if (entry.isKnown) this.cancel(textOf(entry));', '')],
  },
  {
    name: 'serves calls that came after those of the entry',
    edits: [core('if (waiter.order > last) return undefined;', '')],
  },
  {
    name: 'cancels entries that were granted',
    edits: [
      core("if (entry.waiters > 0 || entry.state === 'granted') return;", 'if (entry.waiters > 0) return;'),
    ],
  },
  {
    name: 'loses the ticket of a call that its grant did not serve',
    edits: [core('hadTurn ? NO_TICKET : entry.ticket', 'NO_TICKET')],
  },
  {
    name: 'keeps a grant without waiters',
    edits: [core('if (entries.length === 0) this.addRelease(token);', 'if (entries.length === 0) continue;')],
  },
  {
    name: 'does not sweep a lock whose holder died',
    edits: [core('this.sweepAt = Math.min(this.sweepAt, sweepAt);', '')],
  },
  {
    name: 'takes a lock on a young server whose start it has not seen',
    edits: [
      {
        file: 'restart-watch.ts',
        find: "this.afterRestart === 'young' && isFirst",
        replace: 'false',
      },
    ],
  },
  // Replicas.
  {
    name: 'counts a renewal that no replica has',
    edits: [core('if (!this.needsReplicas(grant, now)) grant.renewed', 'if (true) grant.renewed')],
  },
  {
    name: 'counts an unconfirmed lease that a sweep reports',
    edits: [core('this.needsReplicas(known, now) ?', 'false ?')],
  },
  // The second try of a non-waiting call.
  {
    name: 'fails a non-waiting call whose connection was stale',
    edits: [core('if (waiter.call.waits || mayTryAgain) continue;', 'if (waiter.call.waits) continue;')],
  },
  {
    name: 'is busy at the second try because of the grant of the first',
    edits: [
      core(
        'this.acceptGrants(report, command.sentAt, now, true);',
        "if (command.args[6] !== 'again' || command.entries[0]?.waits) this.acceptGrants(report, command.sentAt, now, true);",
      ),
    ],
  },
  {
    name: 'releases the grant of the first try, though the second has got it',
    edits: [
      core(
        'call.granted(grant.serve(call, now));',
        'if (next.hasLostConnection && !call.waits) this.addRelease(grant.token);\ncall.granted(grant.serve(call, now));',
      ),
    ],
  },
  // The scripts.
  {
    name: 'takes the digits at the end of a process id for a part of an entry that is cancelled',
    edits: [
      sync(
        "string.gmatch(ARGV[4] or '', '[^,]+') do",
        "string.gmatch(sender .. (ARGV[4] or ''), '%d+:%d+:%d+:%d+') do",
      ),
    ],
  },
  {
    name: 'hands the lock to processes that are gone',
    edits: [
      sync(
        "publish(process, 'G-' .. now .. grantText(grant)) == 0",
        "publish(process, 'G-' .. now .. grantText(grant)) < 0",
      ),
    ],
  },
  {
    name: 'releases a later grant of the same process',
    edits: [
      sync("string.find(ARGV[3] or '', grant.token .. ':', 1, true)", "string.find(ARGV[3] or '', '%d')"),
    ],
  },
  {
    name: 'counts tokens without the clock',
    edits: [sync('if micros > counter then return micros end', '')],
  },
  {
    name: 'has no grace period after data loss',
    edits: [sync('if ends and ends > now then', 'if false then')],
  },
  {
    name: 'counts a grace period from a start in the future',
    edits: [sync('if since and since > micros then since = micros end', '')],
  },
  {
    name: 'keeps granting to a process whose lease expired',
    edits: [sync('then suspect(lock, grant.holder) end', 'then end')],
  },
  {
    name: 'forgets holdAtLeast',
    edits: [sync("if closed == '0' then grant.ends", 'if closed then grant.ends')],
  },
  {
    name: 'shortens a lease',
    edits: [extend('if ends > ours.ends then ours.ends = ends end', 'ours.ends = ends')],
  },
  // Limits.
  {
    name: 'lets a call in that accepts fewer beside it',
    edits: [sync('if count >= limit then return false end', '')],
  },
  {
    name: 'lets a call in beside others that accept fewer',
    edits: [sync('if count >= grant.limit then return false end', '')],
  },
  {
    name: 'takes the places of all holders when one is dead',
    edits: [
      sync('then suspect(lock, grant.holder) end', 'then suspect(lock, grant.holder) kept = {} break end'),
    ],
  },
  {
    name: 'lets readers overtake a writer that waits',
    edits: [
      sync(
        "if ticket == '0' then ticket = following(lock.counter) end",
        "if ticket == '0' then ticket = limitOf(entry.text) > 1 and '1' or following(lock.counter) end",
      ),
    ],
  },
  {
    name: 'lets only the first of several holders reclaim its place',
    edits: [extend('elseif not isGracePeriod then close', 'elseif false then close')],
  },
  {
    name: 'ends the grace period when the first of several holders is back',
    edits: [extend('if ours.limit == 1 then lock.grants = {}', 'if true then lock.grants = {}')],
  },
  {
    name: 'gives a place to another call of the process',
    edits: [core('limit === 1 ? waiter.call.limit === 1 : waiter.entry?.grant === grant', 'true')],
  },
  {
    name: 'does not sweep while the process has a grant',
    edits: [
      core(
        'if (this.waitingEntries === 0) return',
        'if (this.waitingEntries === 0 || this.inHand > 0) return',
      ),
    ],
  },
  {
    name: 'sweeps by the lease of its own process, though that of another ends first',
    edits: [sync('if lock.queued and holder ~= sender then', 'if false then')],
  },
  // Many holders.
  {
    name: 'renews no resting grant in time',
    edits: [core('resting.add(grant, until);', 'resting.add(grant, grant.endsAt + 1_000);')],
  },
  {
    name: 'counts only the grants that it has read',
    edits: [sync('local count = #lock.grants + (lock.unread or 0)', 'local count = #lock.grants')],
  },
  {
    name: 'never looks for expired grants behind a summary',
    edits: [sync('or lock.due <= now or', 'or'), sync('if lock and lock.due > now then', 'if lock then')],
  },
  {
    name: 'reclaims a grant out of the order of tokens',
    edits: [extend('if grant.token <= stored.counter then', 'if false then')],
  },
];
