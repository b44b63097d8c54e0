-- A lock with many grants is changed in place, so that a command costs about the same with 1,000 holders as with 100.
-- Its state then has the grants in the order of their tokens (a grace period first), and a summary before them:
--   NEVER NO_TOKEN NO_PROCESS #due:length:unread:gaps:limit:strict;
--     due     milliseconds: from then on grants may have expired, so the whole state is read
--     length  bytes up to the suspects
--     unread  the number of grants
--     gaps    the number of released grants. They keep their bytes and their token, with NEVER and NO_PROCESS
--     limit   the lowest limit of all grants except a grace period, and `strict` how many have it
-- A script reads the summary, and takes the few grants that it needs into lock.grants. It finds them by binary search.
--
-- The summary and the gaps have the form of expired grants. A summary counts only while its `length` is true.
--
-- Scripts include this only for a long state, because making these functions adds a third to a hand-off. It replaces save().
local MIN_SUMMARIZED = 16
-- The least pause between two readings of the whole state, in milliseconds per grant. Leases may expire one by one.
local PAUSE_PER_GRANT = 0.05
-- The search ends in a range of this many bytes: more than two grants.
local SEARCHED_BYTES = 512

local function range(from, length)
  return redis.call('GETRANGE', KEYS[1], from, from + length - 1)
end

-- Moves a grant from the unread ones into lock.grants. `text` begins with it, at this offset of the state.
local function take(lock, offset, text)
  local ends = string.find(text, ';', 1, true)
  for _, other in ipairs(lock.taken) do if other.offset == offset then return end end
  local grant = read(NO_TOKEN .. '-' .. string.sub(text, 1, ends)).grants[1]
  grant.offset, grant.sortedBy = offset, grant.token
  lock.taken[#lock.taken + 1], lock.grants[#lock.grants + 1] = grant, grant
  lock.unread = lock.unread - 1
  if grant.limit == lock.limit then lock.strict = lock.strict - 1 end
end

-- Reads a lock without its grants. Returns nothing without a true summary, or if an ACL forbids the commands.
local function skim(state)
  local due, length, unread, gaps, limit, strict = string.match(state, '^#(%d+):(%d+):(%d+):(%d+):(%d+):(%d+);', 79)
  if not due then return nil end
  local tail, left = redis.pcall('GETRANGE', KEYS[1], length - 1, -1), redis.pcall('PTTL', KEYS[1])
  if type(tail) ~= 'string' or type(left) ~= 'number' or not string.find(tail, '^;[^;]*$') then return nil end
  local written = redis.pcall('SETRANGE', KEYS[1], '0', '')
  if type(written) == 'table' and not string.find(written.err, 'OOM', 1, true) then return nil end
  local counter, suspects = string.sub(state, 1, 16), string.sub(tail, 2)
  local lock = {
    counter = counter, queued = string.sub(state, 17, 17) == 'Q', grants = {}, suspects = suspects,
    due = due, length = length + 0, unread = unread + 0, gaps = gaps + 0, limit = limit + 0, strict = strict + 0,
    taken = {}, stored = { counter = counter, suspects = suspects, lifetime = left },
  }
  if string.sub(state, FIRST_GRANT + 30, FIRST_GRANT + 61) == GRACE then
    take(lock, FIRST_GRANT, string.sub(state, FIRST_GRANT + 1))
  end
  return lock
end

-- The offset of the first grant whose token is not lower, and the state from there on. Or the offset after all grants.
local function seek(lock, token)
  local low, high = FIRST_GRANT - 1, lock.length
  while high - low > SEARCHED_BYTES do
    local middle = math.floor((low + high) / 2)
    local text = range(middle, 160)
    local at = string.find(text, ';', 1, true)
    if string.sub(text, at + 14, at + 29) < token then low = middle + at - 1 else high = middle end
  end
  local text = range(low, high - low + 320)
  local at = 1
  while low + at < lock.length and string.sub(text, at + 14, at + 29) < token do
    at = string.find(text, ';', at + 1, true)
  end
  return low + at, string.sub(text, at + 1)
end

local function takeByToken(lock, process, token)
  local offset, text = seek(lock, token)
  if offset < lock.length and string.sub(text, 14, 61) == token .. process then take(lock, offset, text) end
end

-- Without a token, only a search of all bytes finds a grant.
local function takeByEntry(lock, process, entry)
  lock.stored.text = lock.stored.text or redis.call('GET', KEYS[1])
  local at, ends = string.find(lock.stored.text, process .. entry .. ';', 1, true)
  if at then take(lock, at - 30, string.sub(lock.stored.text, at - 29, ends)) end
end

-- Reads all grants, given the state or its head.
local function readWhole(state)
  return read(#state == LONG and redis.call('GET', KEYS[1]) or state)
end

-- Counts lock.grants among the unread ones, and returns the summary of all.
local function summarize(lock)
  local first = lock.due
  for _, grant in ipairs(lock.grants) do
    if grant.limit < lock.limit and grant.holder ~= GRACE then lock.limit, lock.strict = grant.limit, 0 end
    if grant.limit == lock.limit then lock.strict = lock.strict + 1 end
    if grant.ends < first then first = grant.ends end
  end
  lock.unread = lock.unread + #lock.grants
  local due = first > now and math.max(first, now + lock.unread * PAUSE_PER_GRANT) or first
  return lock.counter .. (lock.queued and 'Q' or '+') .. NEVER .. NO_TOKEN .. NO_PROCESS ..
    string.format('#%013.0f:%09.0f:%06.0f:%06.0f:%09.0f:%06.0f;',
      math.min(due, lock.due), lock.length, lock.unread, lock.gaps, lock.limit, lock.strict)
end

local function saveWhole(lock)
  local isSummarized = #lock.grants >= MIN_SUMMARIZED
  -- An exclusive grant can be longer than seek() expects. It is beside others only after data loss.
  for _, grant in ipairs(lock.grants) do isSummarized = isSummarized and (grant.limit > 1 or grant.holder == GRACE) end
  if not isSummarized then return set(textOf(lock), lifetime(lock)) end
  table.sort(lock.grants, function(a, b) return b.holder ~= GRACE and (a.holder == GRACE or a.token < b.token) end)
  local grants = string.sub(textOf(lock), 18)
  local summary = summarize({
    counter = lock.counter, queued = lock.queued, grants = lock.grants,
    due = '9999999999999', length = FIRST_GRANT + #grants - #lock.suspects, unread = 0, gaps = 0, limit = math.huge, strict = 0,
  })
  set(summary .. grants, lifetime(lock))
end

function save(lock)
  if not lock.taken then return saveWhole(lock) end
  local stored, kept = lock.stored, {}
  -- The first write, because Redis accepts it without free memory: see set().
  redis.call('PEXPIRE', KEYS[1], lifetime(lock))
  for _, grant in ipairs(lock.grants) do kept[grant] = true end
  for _, grant in ipairs(lock.taken) do
    local ends, holder = grant.ends, grant.holder
    if not kept[grant] then ends, holder, lock.gaps = NEVER, NO_PROCESS, lock.gaps + 1 end
    redis.call('SETRANGE', KEYS[1], grant.offset, ends .. grant.sortedBy .. holder)
  end
  for _, grant in ipairs(lock.grants) do
    if not grant.offset then
      local text = grant.ends .. grant.token .. grant.holder .. grant.entry .. ';'
      local offset, rest = lock.length, stored.suspects
      -- Only after data loss is a new grant not the last one.
      if grant.token <= stored.counter then
        offset = seek(lock, grant.token)
        rest = redis.call('GETRANGE', KEYS[1], offset, -1)
      end
      redis.call('SETRANGE', KEYS[1], offset, text .. rest)
      lock.length = lock.length + #text
    end
  end
  redis.call('SETRANGE', KEYS[1], '0', summarize(lock))
  -- A string can't shrink in place. Once half of it are gaps, each of them has paid for its share of this.
  if lock.gaps > lock.unread or lock.suspects ~= stored.suspects then
    local whole = read(redis.call('GET', KEYS[1]))
    whole.suspects = lock.suspects
    saveWhole(whole)
  end
end
