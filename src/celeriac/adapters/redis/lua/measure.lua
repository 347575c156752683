-- Count the waiting messages of a queue, and those that were pushed after certain ones.
-- KEYS: its due set, then its lists.
-- ARGV: how far to search; for each list its last message at an earlier time, or ''; the key of the hash of its lanes' ready messages.
-- Returns the total and the number in lanes, and for each list its length, its last message or '', and the index of the earlier one or -1.
local in_lanes = redis.call('HLEN', ARGV[#ARGV])
local result = {redis.call('ZCARD', KEYS[1]) + in_lanes, in_lanes}
for at = 2, #KEYS do
  local length = redis.call('LLEN', KEYS[at])
  local index = ARGV[at] ~= '' and redis.pcall('LPOS', KEYS[at], ARGV[at], 'MAXLEN', ARGV[1])
  result[1] = result[1] + length
  result[at + 1] = {length, redis.call('LINDEX', KEYS[at], 0) or '', type(index) == 'number' and index or -1}
end
return result
