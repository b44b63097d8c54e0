-- Lists the records of jobs. Writes nothing.
--
-- KEYS[1]  the index
--
-- Returns  their ids with commas between. Some may have expired.
return table.concat(redis.call('ZRANGE', KEYS[1], 0, -1), ',')
