-- Prolongs a grant, even if its lease has ended: while it is in the state, no other call got its place. Redis may have loaded
-- an old snapshot. Never shortens it, because the command may be a late copy of an older one.
-- A grant that Redis lost is written again: the lock is in its grace period, or its counter is below a token of this grant.
-- Later grants have higher tokens, and a release keeps the counter, so a late copy can't bring the grant back.
-- If other grants may have been in force beside it, a grace period begins, so that they can be reclaimed, too.
--
-- KEYS[1]  state
-- ARGV[1]  token (16), process (32)
-- ARGV[2]  lease: milliseconds from now
-- ARGV[3]  the grant, in case it is lost: its last token (16), its entries (id:count:lease:limit)
-- ARGV[4]  milliseconds of a grace period
--
-- Returns  'E' again now ends   prolonged; again: '+' when it was written again, so the queue may be lost as well
--          'X-' now             refused: the lock is lost
--          the error LOCKFORMAT for a state of an unknown format
-- @include time
-- @include state

local token, process, last = string.sub(ARGV[1], 1, 16), string.sub(ARGV[1], 17), string.sub(ARGV[3], 1, 16)
local limit = limitOf(ARGV[3])
-- With a lower limit, there are too few grants for a summary.
local mayBeLong = limit >= 16
-- @include head
local lock
if limit > 1 and state and #state >= LONG then
-- @include summary
  lock = skim(state)
  if lock then takeByToken(lock, process, token) else lock = readWhole(state) end
else
  lock = read(state)
end
if not lock then return unknownFormat() end
local ours, isGracePeriod
for _, grant in ipairs(lock.grants) do
  if grant.token == token and grant.holder == process then ours = grant end
  isGracePeriod = isGracePeriod or grant.holder == GRACE
end
local lost = not ours
if lost and lock.counter >= last and not isGracePeriod then return 'X-' .. now end

acquit(lock, process)
if lost then
  if lock.counter < last then lock.counter = last end
  ours = { ends = NEVER, token = token, holder = process, entry = string.sub(ARGV[3], 17), limit = limit }
  if ours.limit == 1 then lock.grants = {} elseif not isGracePeriod then close(lock, after(ARGV[4])) end
  lock.grants[#lock.grants + 1] = ours
  -- Waiters may have joined the queue meanwhile.
  lock.queued = true
end
local ends = after(ARGV[2])
if ends > ours.ends then ours.ends = ends end
save(lock)
return (lost and 'E+' or 'E-') .. now .. ours.ends
