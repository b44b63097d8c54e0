-- Reads the record of a job. Writes nothing.
--
-- KEYS[1]  the record
--
-- Returns  now, and if there is a record '=' and its text
-- @include time

local text = redis.call('GET', KEYS[1])
return text and now .. '=' .. text or now
