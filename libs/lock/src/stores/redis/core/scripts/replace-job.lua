-- Replaces the record of a job, if it is still the expected one. It has only commands that locks need too, so it deletes
-- with PEXPIRE.
--
-- KEYS[1]  the record
-- KEYS[2]  the index: the ids of all records, each with the time at which it expires as its score
-- ARGV[1]  its id
-- ARGV[2]  '=' and the expected text, or nothing for no record
-- ARGV[3]  '=' and the new text, or nothing to delete it
-- ARGV[4]  milliseconds until the new text expires
--
-- Returns  '1' if it was replaced, else '0'
-- @include time

local old = redis.call('GET', KEYS[1])
if (old and '=' .. old or '') ~= ARGV[2] then return '0' end
if ARGV[3] == '' then
  redis.call('PEXPIRE', KEYS[1], 0)
  redis.call('ZREM', KEYS[2], ARGV[1])
else
  redis.call('ZADD', KEYS[2], string.format('%.0f', now + ARGV[4]), ARGV[1])
  redis.call('SET', KEYS[1], string.sub(ARGV[3], 2), 'PX', ARGV[4])
end

-- Each write adds one id at most, so expired ones go faster than they come.
local first = redis.call('ZRANGE', KEYS[2], 0, 7, 'WITHSCORES')
for place = 1, #first, 2 do
  if tonumber(first[place + 1]) < tonumber(now) then redis.call('ZREM', KEYS[2], first[place]) end
end
local last = redis.call('ZRANGE', KEYS[2], -1, -1, 'WITHSCORES')[2]
if last then redis.call('PEXPIRE', KEYS[2], string.format('%.0f', last - now + 1)) end
return '1'
