-- The state of a lock is one string. Free with an empty queue: the counter alone. Otherwise:
--   1-16   counter   the highest ticket or token given so far: max(last + 1, microseconds of Redis' clock)
--   17     kind      'Q' when the queue may have entries, else '-' for one grant and '+' for several
--   18-    grants, the oldest first, with a semicolon after each:
--            1-13   ends     milliseconds of Redis' clock: until then the grant is in force
--            14-29  token    the first fencing token of the grant
--            30-61  holder   the process that has it, NO_PROCESS (closed by holdAtLeast), or GRACE (closed after data loss)
--            62-    entries  id:count:lease:limit of each, with commas between; their calls have rising tokens from the first on
--   then   suspects  processes whose last grant expired without a release, 32 characters each
-- A queue entry is a member of a sorted set: process (32), id:count:lease:limit. Its score is the ticket.
-- An entry is for `count` calls that have the lock in turn. `limit` says how many grants there may be together, its own
-- included. With more than one, it is for a single call.
--
-- A grant of NO_PROCESS has the token of the call whose holdAtLeast it is. In stored state that token may be erased.
-- So an exclusive grant also has the token as the id of its entry.
--
-- With many grants there is a summary before them, which has the form of an expired grant: see summary.lua.
--
-- That is format 2. Format 1 has one exclusive grant, whose entries are lease:block;ids; with `block` tokens per id. It is
-- read as a grant of format 2. Its queue entries have three numbers, and are dropped. Any other state is left as it is.
local NO_PROCESS = '................................'
local GRACE = '!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!!'
local NEVER = '0000000000000'
local NO_TOKEN = '0000000000000000'
local MAX_SUSPECTS = 16
-- Bytes of a state up to the end of its summary.
local FIRST_GRANT = 134
-- Further calls wait, because now and then one script reads all grants.
local MAX_HOLDERS = 5000

local function limitOf(entries)
  return string.sub(entries, -2) == ':1' and 1 or tonumber(string.match(entries, ':(%d+)$') or 1)
end

local function unknownFormat()
  return { err = 'LOCKFORMAT the state has an unknown format' }
end

-- Returns nothing for an unknown format. Skips a summary and its gaps.
local function read(state)
  local lock = { counter = state and string.sub(state, 1, 16) or NO_TOKEN, queued = false, grants = {}, suspects = '' }
  if #lock.counter < 16 or not string.find(lock.counter, '^%d+$') then return nil end
  if not state or #state == 16 then return lock end
  local kind = string.sub(state, 17, 17)
  lock.queued = kind == 'Q'
  local from, ends = 18, string.find(state, ';', 18, true)
  if not lock.queued and not (ends and (kind == '-' or kind == '+')) then return nil end
  if ends == FIRST_GRANT and string.find(state, '^#[%d:]+;', 79) then from, ends = ends + 1, string.find(state, ';', ends + 1, true) end
  while ends do
    local _, digits = string.find(state, '^%d*', from)
    if digits < from + 28 or ends < from + 61 then return nil end
    local entry = string.sub(state, from + 61, ends - 1)
    if not string.find(entry, '^%d+:%d+:%d+:%d+$') and not string.find(entry, '^%d+:%d+:%d+:1,[%d:,]+$') then
      local lease, block = string.match(entry, '^(%d+):(%d+)$')
      if not lease and entry ~= '' then return nil end
      local ids, count = string.match(state, '^[%d,]*;', ends + 1) or '', 1
      for _ in string.gmatch(ids, ',') do count = count + 1 end
      if lease then entry = string.format('0:%.0f:', count * block) .. lease .. ':1' end
      ends = ends + #ids
    end
    local time, holder = string.sub(state, from, from + 12), string.sub(state, from + 29, from + 60)
    if time ~= NEVER then
      local token = string.sub(state, from + 13, from + 28)
      lock.grants[#lock.grants + 1] = { ends = time, token = token, holder = holder, entry = entry, limit = limitOf(entry) }
    end
    from, ends = ends + 1, string.find(state, ';', ends + 1, true)
  end
  lock.suspects = string.sub(state, from)
  return #lock.suspects % 32 == 0 and lock or nil
end

-- Without free memory Redis refuses SET as the first write of a script, and a lock could not be released for a lease.
-- PEXPIRE is never refused, and after it Redis lets the script finish.
local function set(value, lifetime)
  local reply = redis.pcall('SET', KEYS[1], value, 'PX', lifetime)
  if reply.err then
    redis.call('PEXPIRE', KEYS[1], lifetime)
    redis.call('SET', KEYS[1], value, 'PX', lifetime)
  end
end

-- An hour after the last grant has ended.
local function lifetime(lock)
  local last = now
  for _, grant in ipairs(lock.grants) do if grant.ends > last then last = grant.ends end end
  return lock.stored and math.max(last - now + 3600000, lock.stored.lifetime) or last - now + 3600000
end

local function textOf(lock)
  local count = #lock.grants
  if count == 0 and not lock.queued then return lock.counter end
  local parts = { lock.counter .. (lock.queued and 'Q' or count == 1 and '-' or '+') }
  for at, grant in ipairs(lock.grants) do
    parts[at + 1] = grant.ends .. grant.token .. grant.holder .. grant.entry .. ';'
  end
  parts[count + 2] = lock.suspects
  return table.concat(parts)
end

local function save(lock)
  set(textOf(lock), lifetime(lock))
end

-- Whether there may be another grant, with this limit: each of the others has to accept it, too.
local function hasRoom(lock, limit)
  local count = #lock.grants + (lock.unread or 0)
  if count >= limit then return false end
  if count >= MAX_HOLDERS or lock.unread and count >= lock.limit then return false end
  for _, grant in ipairs(lock.grants) do if count >= grant.limit then return false end end
  return true
end

-- No call gets the lock before that time, because Redis may have lost grants. Their holders can reclaim them.
local function close(lock, ends)
  lock.grants[#lock.grants + 1] = { ends = ends, token = NO_TOKEN, holder = GRACE, entry = '', limit = 1 }
end

-- The next ticket or token. Redis' clock keeps them rising after data loss.
local function following(counter)
  if micros > counter then return micros end
  return string.format('%016.0f', counter + 1)
end

local function after(milliseconds)
  return string.format('%013.0f', now + milliseconds)
end

-- A process that calls is alive.
local function acquit(lock, process)
  local at = lock.suspects ~= '' and string.find(lock.suspects, process, 1, true)
  if at then lock.suspects = string.sub(lock.suspects, 1, at - 1) .. string.sub(lock.suspects, at + 32) end
end

local function suspect(lock, process)
  if process == NO_PROCESS or process == GRACE or string.find(lock.suspects, process, 1, true) then return end
  lock.suspects = string.sub(process .. lock.suspects, 1, 32 * MAX_SUSPECTS)
end

-- Drops the grants that have ended, or that the sender has released.
local function expire(lock, sender)
  local kept = {}
  for _, grant in ipairs(lock.grants) do
    if grant.ends > now then kept[#kept + 1] = grant
    elseif grant.holder ~= sender then suspect(lock, grant.holder) end
  end
  lock.grants = kept
end
