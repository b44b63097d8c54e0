-- All that one process wants of a lock: the grants that it releases, the entries that leave the queue, and those that join it.
-- Redis hands the lock off if there is room, and answers which process has it.
-- Run twice, or late: a grant is released once, an entry has one ticket, and a granted entry is reported again. An entry that
-- comes back by a late copy is granted to its process, which releases it at once. Behind a summary, so is a late first copy.
--
-- KEYS[1]  state
-- KEYS[2]  queue
-- ARGV[1]  process (32), then 'W' to wait or 'T' to try once, then entries, id:count:lease:limit:ticket with commas between
--          (ticket 0: none yet). 'w' or 't' if the lock may have many holders
-- ARGV[2]  wire: 'S' or 'P' (sharded or plain channels), then the prefix of the inboxes
-- ARGV[3]  grants to release, token:closed with commas between; closed: milliseconds for which it still keeps others out.
--          If that is not 0, :kept follows: the token of the call whose holdAtLeast it is
-- ARGV[4]  entries that leave the queue, id:count:lease:limit with commas between
-- ARGV[5]  with a ticket or ARGV[6]: milliseconds of a grace period
-- ARGV[6]  only while the server is young: microseconds of its start. It may have forgotten the holder of a lock that was
--          not used since
-- ARGV[7]  'again' if one of the entries was sent before
--
-- Returns  'G' notice now grants first tickets   the process has the lock by these grants, each: ends token entries;
--                                                first: '<' ends, if there is a queue and the grant of another process ends first
--          'Q' notice now ends holder;tickets    it has not; ends is in the past when the lock is free
--          'R'                                   released, and the queue is empty
--          notice: '+' stopped at a limit: send again, without entries, '!' closed for a grace period after data loss, else '-'
--          tickets: id:ticket with commas between
--          If grants to release were not there, '|' follows, then the earlier counter and those items of ARGV[3], with commas between
--          the error LOCKFORMAT for a state of an unknown format
-- Whether it is 'w' or 't'.
local mayBeLong = string.byte(ARGV[1], 33) > 96
-- @include head

-- The items of ARGV[3], unless the common release has dealt with them.
local releases = ARGV[3] or ''

if ARGV[3] and not ARGV[4] and state and string.sub(state, 17, 17) == '-'
  and ARGV[3] == string.sub(state, 31, 46) .. ':0' and string.sub(state, 47, 78) == string.sub(ARGV[1], 1, 32)
then
  -- The common release: the queue is empty, and there is no other grant.
  local counter = string.sub(state, 1, 16)
  local freed = redis.pcall('SET', KEYS[1], counter, 'KEEPTTL')
  if not freed.err then
    if #ARGV[1] == 33 then return 'R' end
    state, releases = counter, ''
  end
end

-- @include time

if not ARGV[4] and (not state or #state == 16 and string.find(state, '^%d+$')) then
  -- The common acquire: the lock is free.
  local entry, count, lease = string.match(ARGV[1], '^(%d+:(%d+):(%d+):%d+):0$', 34)
  if entry then
    local token = micros
    if state and state >= micros then token = string.format('%016.0f', state + 1) end
    local counter = count == '1' and token or string.format('%016.0f', token + count - 1)
    local grant = string.format('%013.0f', now + lease) .. token
    redis.call('SET', KEYS[1], counter .. '-' .. grant .. string.sub(ARGV[1], 1, 32) .. entry .. ';',
      'PX', #lease < 7 and '3600000' or lease + 3600000)
    local missed = releases == '' and '' or '|' .. (state or '0000000000000000') .. ',' .. releases
    return 'G-' .. now .. grant .. entry .. ';' .. missed
  end
end

local mode = string.sub(ARGV[1], 33, 33)
local sender, waits, wire = string.sub(ARGV[1], 1, 32), mode == 'W' or mode == 'w', ARGV[2]
-- @include state
-- @include hand-off

local lock
if state and #state >= LONG then
-- @include summary
  lock = skim(state)
  if lock and lock.due > now then
    for token in string.gmatch(ARGV[3] or '', '(%d+):%d+') do takeByToken(lock, sender, token) end
    -- An entry that was sent before, and is not in the queue, may have a grant that its process has missed.
    local earlier = (ARGV[4] or '') .. ',' .. (ARGV[7] and string.sub(ARGV[1], 34) or '')
    for entry in string.gmatch(earlier, '(%d+:%d+:%d+:%d+)[:%d]*') do
      if not redis.call('ZSCORE', KEYS[2], sender .. entry) then takeByEntry(lock, sender, entry) end
    end
  end
  if not lock or lock.due <= now or lock.strict == 0 then lock = readWhole(state) end
else
  lock = read(state)
end
if not lock then return unknownFormat() end
local known = lock.counter
acquit(lock, sender)

local found, missed = {}, ''
for _, grant in ipairs(lock.grants) do
  local at = grant.holder == sender and string.find(ARGV[3] or '', grant.token .. ':', 1, true)
  local closed = at and string.match(ARGV[3], '^:(%d+)', at + 16)
  if closed then found[grant.token] = true end
  if closed == '0' then grant.ends = NEVER
  elseif closed then
    grant.holder, grant.ends = NO_PROCESS, after(closed)
    local kept = grant.limit == 1 and string.match(ARGV[3], '^:%d+:(%d+)', at + 16)
    if kept then grant.token, grant.entry = kept, kept .. ':1:' .. closed .. ':1' end
  end
end
for item, token in string.gmatch(releases, '((%d+)[^,]*)') do
  if not found[token] then missed = missed .. ',' .. item end
end
expire(lock, sender)

local granted = {}
for _, grant in ipairs(lock.grants) do
  if grant.holder == sender then
    for entry in string.gmatch(grant.entry, '[^,]+') do granted[entry] = true end
  end
end

for entry in string.gmatch(ARGV[4] or '', '[^,]+') do redis.call('ZREM', KEYS[2], sender .. entry) end

local entries, longest, presented = {}, 0, NO_TOKEN
for entry, ticket in string.gmatch(ARGV[1], '(%d+:%d+:%d+:%d+):(%d+)') do
  if not granted[entry] then
    entries[#entries + 1] = { text = entry, ticket = ticket }
    longest = math.max(longest, tonumber(string.match(entry, '^%d+:%d+:(%d+)')))
    if ticket ~= '0' and ticket > presented then presented = ticket end
  end
end

if presented > lock.counter then lock.counter = presented end
if #entries > 0 and hasRoom(lock, math.huge) then
  -- A ticket that this server never gave, or a lock that was not used since it started: it may have forgotten a holder.
  -- For a grace period no call gets the lock, so that holders can reclaim it and waiters can come back with their tickets.
  local since = (presented > known and micros) or (ARGV[6] and known < ARGV[6] and ARGV[6])
  -- The clock was set back since the start. The sender learns that from this reply: see server-start.ts.
  if since and since > micros then since = micros end
  local ends = since and string.format('%013.0f', string.sub(since, 1, 13) + ARGV[5])
  if ends and ends > now then close(lock, ends) end
end

local tickets = {}
if waits and #entries > 0 then
  for _, entry in ipairs(entries) do
    local ticket = entry.ticket
    if ticket == '0' then ticket = following(lock.counter) end
    local added = redis.pcall('ZADD', KEYS[2], 'NX', ticket, sender .. entry.text)
    if type(added) == 'table' then
      -- No free memory. New calls are refused, but not a release that travels with them, and not a sweep. See set().
      if presented == NO_TOKEN and not ARGV[3] then return added end
      redis.call('PEXPIRE', KEYS[1], lifetime(lock))
      added = redis.call('ZADD', KEYS[2], 'NX', ticket, sender .. entry.text)
    end
    if added == 0 then
      ticket = string.format('%016.0f', redis.call('ZSCORE', KEYS[2], sender .. entry.text))
    elseif ticket > lock.counter then
      lock.counter = ticket
    end
    tickets[#tickets + 1] = string.match(entry.text, '^%d+') .. ':' .. ticket
  end
  lock.queued = true
  redis.call('PEXPIRE', KEYS[2], math.max(longest + 3600000, lifetime(lock)))
end

local more = lock.queued and hasRoom(lock, math.huge) and handOff(lock)
if entries[1] and not waits and not lock.queued then
  local count, lease, limit = string.match(entries[1].text, ':(%d+):(%d+):(%d+)$')
  if hasRoom(lock, tonumber(limit)) then enter(lock, sender, entries[1].text, tonumber(count), lease, tonumber(limit)) end
end
save(lock)
return answer(lock, more, table.concat(tickets, ',') .. (missed == '' and '' or '|' .. known .. missed))
