import { type Said, sixteen, START } from '../support/script-bench';

/** state.lua explains these. */
const NOBODY = '.'.repeat(32);
const GRACE = '!'.repeat(32);
/** Entries of one process that share a grant. */
const MAX_NEIGHBOURS = 32;
const FREE = { counter: 0, queued: false, grants: [], suspects: [] };

interface Grant {
  ends: number;
  token: number;
  holder: string;
  /** id:count:lease:limit of each entry, separated by commas. */
  readonly entries: string;
}

interface Lock {
  counter: number;
  queued: boolean;
  /** The oldest first. */
  grants: readonly Grant[];
  suspects: readonly string[];
}

interface QueueEntry {
  /** As a member of the sorted set. */
  readonly member: string;
  readonly ticket: number;
}

/** The scripts of the Redis lock in plain TypeScript, as their headers describe them. Queues are short enough for one script. */
export class LockModel {
  /** Microseconds of Redis' clock. */
  clock = START;
  /** Processes whose inbox is subscribed. */
  readonly living = new Set<string>();
  /** The messages of the last script. */
  sent: string[] = [];
  /** The value of the key. */
  state: string | null = null;
  private lock: Lock = { ...FREE };
  private entries: readonly QueueEntry[] = [];

  constructor(private readonly key: string) {}

  get now(): number {
    return Math.floor(this.clock / 1_000);
  }

  get queue(): readonly string[] {
    return this.entries.map(({ member }) => member);
  }

  sync(caller: string, said: Said): string {
    const { counter, grants } = this.lock;
    const missed = itemsOf(said.releases)
      .filter(([token]) => !grants.some((grant) => grant.token === Number(token) && grant.holder === caller))
      .map((parts) => parts.join(':'));
    return this.apply(caller, said) + (missed.length === 0 ? '' : `|${sixteen(counter)},${missed.join(',')}`);
  }

  private apply(caller: string, { entries, tries, releases, cancels, ttl = 0, startedAt }: Said): string {
    const { lock } = this;
    const isShort = cancels === undefined && ttl === 0;
    const known = lock.counter;
    const asked = itemsOf(entries).map(([id, count, lease, limit, ticket]) => ({
      id,
      text: `${id}:${count}:${lease}:${limit}`,
      lease: Number(lease),
      ticket: Number(ticket),
    }));
    const [only, ...others] = lock.grants;
    const isAlone = others.length === 0 && !lock.queued && only?.holder === caller;
    if (isAlone && isShort && releases === `${sixteen(only.token)}:0`) {
      Object.assign(lock, { grants: [], suspects: [] });
      this.save();
      if (asked.length === 0) return 'R';
    }
    const isIdle = this.state === null || this.state.length === 16;
    const [first] = asked;
    if (isIdle && isShort && asked.length === 1 && first?.ticket === 0) {
      // There are no waiters, so the queue is skipped.
      this.enter(caller, first.text);
      this.save();
      return this.answer(caller, '-');
    }

    this.acquit(caller);
    for (const [token, closed] of itemsOf(releases)) {
      const grant = lock.grants.find(({ token: own, holder }) => own === Number(token) && holder === caller);
      if (grant === undefined) continue;
      if (closed === '0') lock.grants = lock.grants.filter((other) => other !== grant);
      else Object.assign(grant, { holder: NOBODY, ends: this.now + Number(closed) });
    }
    this.expire(caller);
    const cancelled = itemsOf(cancels).map((parts) => parts.join(':'));
    this.entries = this.entries.filter(({ member }) => !cancelled.some((text) => member === caller + text));

    const isGranted = (text: string): boolean =>
      lock.grants.some(({ holder, entries: own }) => holder === caller && own.split(',').includes(text));
    const wanted = asked.filter(({ text }) => !isGranted(text));
    lock.counter = Math.max(lock.counter, ...wanted.map(({ ticket }) => ticket));
    if (this.hasRoom(Infinity) && wanted.length > 0) {
      const isForgotten = lock.counter > known;
      const isUnknown = startedAt !== undefined && known < startedAt;
      const since = isForgotten ? this.clock : isUnknown ? startedAt : -Infinity;
      const ends = Math.floor(Math.min(since, this.clock) / 1_000) + ttl;
      if (ends > this.now) this.close(ends);
    }
    const tickets = tries === true ? [] : wanted.map((entry) => `${entry.id}:${this.enqueue(caller, entry)}`);

    if (this.hasRoom(Infinity)) this.handOff(caller);
    const [tried] = wanted;
    if (tries === true && tried !== undefined && !lock.queued && this.hasRoom(limitOf(tried.text))) {
      this.enter(caller, tried.text);
    }
    this.save();
    return (
      this.answer(caller, lock.grants.some(({ holder }) => holder === GRACE) ? '!' : '-') + tickets.join(',')
    );
  }

  extend(process: string, token: string, lease: number, entries: string): string {
    const { lock } = this;
    const last = Number(token) + countOf(entries) - 1;
    const isGracePeriod = lock.grants.some(({ holder }) => holder === GRACE);
    let grant = lock.grants.find((one) => one.holder === process && one.token === Number(token));
    const isLost = grant === undefined;
    if (isLost && lock.counter >= last && !isGracePeriod) return `X-${this.now}`;
    this.acquit(process);
    if (grant === undefined) {
      grant = { ends: 0, token: Number(token), holder: process, entries };
      if (limitOf(entries) === 1) lock.grants = [];
      else if (!isGracePeriod) this.close(this.now + Number(entries.split(':').at(-2)));
      lock.grants = [...lock.grants, grant];
      Object.assign(lock, { counter: Math.max(lock.counter, last), queued: true });
    }
    grant.ends = Math.max(grant.ends, this.now + lease);
    this.save();
    return `E${isLost ? '+' : '-'}${this.now}${thirteen(grant.ends)}`;
  }

  forceRelease(caller: string): string {
    const { lock } = this;
    if (lock.grants.every(({ ends }) => ends <= this.now)) return 'N';
    this.expire(caller);
    for (const { token, holder } of lock.grants)
      if (token > 0 && holder !== NOBODY) this.publish(holder, `L-${sixteen(token)}`);
    lock.grants = [];
    this.handOff(caller);
    this.save();
    return this.answer(caller, '-');
  }

  /** Redis loses its data. */
  forget(): void {
    this.state = null;
    this.lock = { ...FREE };
    this.entries = [];
  }

  /** Returns its ticket: from the queue, from the command, or a new one. */
  private enqueue(
    process: string,
    { text, ticket }: { readonly text: string; readonly ticket: number },
  ): string {
    const { lock } = this;
    const member = process + text;
    let entry = this.entries.find((one) => one.member === member);
    if (entry === undefined) {
      entry = { member, ticket: ticket === 0 ? this.following() : ticket };
      lock.counter = Math.max(lock.counter, entry.ticket);
      this.entries = [...this.entries, entry].sort(
        (one, other) => one.ticket - other.ticket || (one.member < other.member ? -1 : 1),
      );
    }
    lock.queued = true;
    return sixteen(entry.ticket);
  }

  /** Grants the first entries, until one has no room. Entries of dead processes and suspects are removed. */
  private handOff(caller: string): void {
    const { lock } = this;
    const absent = new Set(lock.suspects);
    for (let [first] = this.entries; lock.queued && first !== undefined; [first] = this.entries) {
      const process = first.member.slice(0, 32);
      const limit = limitOf(first.member);
      const isLiving = process === caller || this.living.has(process);
      if (!absent.has(process) && !this.hasRoom(limit)) {
        if (!this.hasRoom(Infinity) || isLiving) return;
        // It would block others.
        this.entries = this.entries.slice(1);
        continue;
      }
      const [, , lease] = first.member.split(':');
      const isNeighbour = ({ member }: QueueEntry): boolean =>
        limit === 1 && member.startsWith(process) && member.endsWith(`:${lease}:1`);
      const isHeard = !absent.has(process) && isLiving;
      const others = this.entries.findIndex((other, at) => at === MAX_NEIGHBOURS || !isNeighbour(other));
      const end = absent.has(process) || limit > 1 ? 1 : others < 0 ? this.entries.length : others;
      const granted = this.entries.slice(0, end).map(({ member }) => member.slice(32));
      this.entries = this.entries.slice(end);
      if (!isHeard) {
        absent.add(process);
        continue;
      }
      const grant = this.enter(process, granted.join(','));
      if (process !== caller) this.publish(process, `G-${this.now}${textOf(grant)}`);
      if (limit === 1) return void (lock.queued = this.entries.length > 0);
    }
    if (lock.queued) Object.assign(lock, { queued: false, suspects: [] });
  }

  private enter(holder: string, entries: string): Grant {
    const { lock } = this;
    const token = this.following();
    const ends = this.now + Number(entries.split(/[:,]/)[2]);
    const grant = { ends, token, holder, entries };
    lock.grants = [...lock.grants, grant];
    lock.counter = token + countOf(entries) - 1;
    return grant;
  }

  /** Keeps the lock closed until then. */
  private close(ends: number): void {
    const grant = { ends, token: 0, holder: GRACE, entries: '' };
    this.lock.grants = [...this.lock.grants, grant];
  }

  /** Whether another call may have the lock, by its own limit and by those of the holders. */
  private hasRoom(limit: number): boolean {
    const { grants } = this.lock;
    return [limit, ...grants.map(({ entries }) => limitOf(entries))].every((each) => grants.length < each);
  }

  private following(): number {
    return Math.max(this.clock, this.lock.counter + 1);
  }

  private acquit(process: string): void {
    this.lock.suspects = this.lock.suspects.filter((suspect) => suspect !== process);
  }

  /** Processes whose leases expired may be dead. */
  private expire(caller: string): void {
    const { lock } = this;
    for (const { ends, holder } of lock.grants) {
      if (ends > this.now || [NOBODY, GRACE, caller, ...lock.suspects].includes(holder)) continue;
      lock.suspects = [holder, ...lock.suspects];
    }
    lock.grants = lock.grants.filter(({ ends }) => ends > this.now);
  }

  private publish(process: string, message: string): void {
    if (this.living.has(process)) this.sent.push(`${process} ${message} ${this.key}`);
  }

  private answer(caller: string, notice: string): string {
    const { grants } = this.lock;
    const own = grants.filter(({ holder }) => holder === caller);
    const [first] = [...grants].sort(
      (one, other) => Number(other.holder === GRACE) - Number(one.holder === GRACE) || one.ends - other.ends,
    );
    const isOtherFirst = this.lock.queued && first?.holder !== caller;
    if (own.length > 0)
      return `G-${this.now}${own.map(textOf).join('')}${isOtherFirst ? `<${thirteen(first?.ends ?? 0)}` : ''}`;
    return `Q${notice}${this.now}${thirteen(first?.ends ?? 0)}${first?.holder ?? NOBODY};`;
  }

  private save(): void {
    const { lock } = this;
    const { counter, queued, grants, suspects } = lock;
    if (grants.length === 0 && !queued) {
      lock.suspects = [];
      this.state = sixteen(counter);
    } else {
      const all = grants.map(
        ({ ends, token, holder, entries }) => `${thirteen(ends)}${sixteen(token)}${holder}${entries};`,
      );
      const kind = queued ? 'Q' : grants.length === 1 ? '-' : '+';
      this.state = `${sixteen(counter)}${kind}${all.join('')}${suspects.join('')}`;
    }
  }
}

function textOf({ ends, token, entries }: Grant): string {
  return `${thirteen(ends)}${sixteen(token)}${entries};`;
}

/** The limit of these entries. A closed lock has none. */
function limitOf(entries: string): number {
  return entries === '' ? 1 : Number(entries.slice(entries.lastIndexOf(':') + 1));
}

function itemsOf(list = ''): readonly (readonly string[])[] {
  return list === '' ? [] : list.split(',').map((item) => item.split(':'));
}

function countOf(entries: string): number {
  return itemsOf(entries).reduce((sum, [, count]) => sum + Number(count), 0);
}

function thirteen(milliseconds: number): string {
  return String(milliseconds).padStart(13, '0');
}
