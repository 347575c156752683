-- Look up letters by task id.
-- KEYS: the prefix of Celeriac's own keys. ARGV: the task ids.
-- Returns the number of each letter, and the time of its burial if that is not in the index, flat. At most 256 per id.
--@include dead_letters
local own = KEYS[1]
local found = {}
for _, id in ipairs(ARGV) do
  for _, number in ipairs(numbers_of(own, id, 256)) do
    local header = redis.call('HEXISTS', own .. 'index:metadata', number) == 0
      and header_of(redis.call('HGET', own .. 'dead-letters', number))
    local key = header and own .. (header.is_parked and 'parked:' or 'dead:') .. header.queue
    found[#found + 1] = number
    found[#found + 1] = key and redis.call('ZSCORE', key, number) or '0'
  end
end
return found
