-- The stored state. If the lock may have many grants, only as much of it as shows that it is long: see summary.lua.
--
-- Needs: mayBeLong.
local LONG = 1024
local state = mayBeLong and redis.pcall('GETRANGE', KEYS[1], '0', LONG - 1)
if not state or state == '' or state.err then state = redis.call('GET', KEYS[1]) end
