-- Count the waiting messages of a queue, and those that were pushed after certain ones.
-- KEYS: its due set, then its lists. ARGV: how far to search; for each list its last message at an earlier time, or ''.
-- Returns the total, and for each list its length, its last message or '', and the index of the earlier one or -1.
local result = {redis.call('ZCARD', KEYS[1])}
for at = 2, #KEYS do
  local length = redis.call('LLEN', KEYS[at])
  local index = ARGV[at] ~= '' and redis.pcall('LPOS', KEYS[at], ARGV[at], 'MAXLEN', ARGV[1])
  result[1] = result[1] + length
  result[at] = {length, redis.call('LINDEX', KEYS[at], 0) or '', type(index) == 'number' and index or -1}
end
return result
