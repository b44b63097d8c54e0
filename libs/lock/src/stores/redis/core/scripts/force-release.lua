-- Ends all grants, or the one that a token belongs to, sends a message to their processes, and hands the lock off.
-- Run twice: the second time it ends the grants of the next holders, so it is never sent again by itself. With a token
-- it then ends nothing.
--
-- KEYS[1]  state
-- KEYS[2]  queue
-- ARGV[1]  process (32) of the sender
-- ARGV[2]  wire: 'S' or 'P' (sharded or plain channels), then the prefix of the inboxes
-- ARGV[3]  a token (16 digits), to end only the grant of the call that has it
-- ARGV[4]  'alone' to leave that grant as it is if it serves several calls. Only its process knows which of them has the lock
--
-- Returns  'N'                                  there was no such grant
--          'B' last process                     it serves a batch, and was left; last: '+' if the token is its last, else '-'
--          'G' or 'Q', as sync has them         released
--          the error LOCKFORMAT for a state of an unknown format
local sender, wire, token = ARGV[1], ARGV[2], ARGV[3]
-- @include time
-- @include state
-- @include hand-off

-- The calls of a grant have rising tokens, from that of the grant on.
local function lastToken(grant)
  local calls = 0
  for count in string.gmatch(grant.entry, '%d+:(%d+):%d+:%d+') do calls = calls + count end
  return string.format('%016.0f', grant.token + calls - 1)
end

local function has(grant)
  if grant.holder == NO_PROCESS then
    return token ~= NO_TOKEN and (token == grant.token or token == string.match(grant.entry, '^%d+'))
  end
  return grant.token ~= NO_TOKEN and token >= grant.token and token <= lastToken(grant)
end

local lock, kept = read(redis.call('GET', KEYS[1])), {}
if not lock then return unknownFormat() end
expire(lock, sender)
for _, grant in ipairs(lock.grants) do
  if token and not has(grant) then kept[#kept + 1] = grant
  elseif grant.holder == NO_PROCESS then -- There is no process to ask or to tell.
  elseif ARGV[4] and lastToken(grant) ~= grant.token then
    return 'B' .. (token == lastToken(grant) and '+' or '-') .. grant.holder
  elseif grant.token ~= NO_TOKEN then publish(grant.holder, 'L-' .. grant.token) end
end
if #kept == #lock.grants then return 'N' end
lock.grants = kept
local more = lock.queued and handOff(lock)
save(lock)
return answer(lock, more, '')
