-- Reads a lock for people. Writes nothing.
--
-- KEYS[1]  state
-- KEYS[2]  queue
--
-- Returns  'I-' now state;members    members: the first 1000 entries of the queue with commas between
--          the error LOCKFORMAT for a state of an unknown format
-- @include time
-- @include state

local stored = redis.call('GET', KEYS[1])
local lock = read(stored)
if not lock then return unknownFormat() end
local state, members = stored and textOf(lock) or '', {}
for _, entry in ipairs(redis.call('ZRANGE', KEYS[2], 0, 999)) do
  if string.find(entry, '^%d+:%d+:%d+:%d+$', 33) then members[#members + 1] = entry end
end
return 'I-' .. now .. #state .. ';' .. state .. table.concat(members, ',')
