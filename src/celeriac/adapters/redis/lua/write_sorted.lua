-- Write sorted keys, even at maxmemory.
-- KEYS: the sorted set of the keys; the hash of their values.
-- ARGV: the number of entries; the key and the value of each; and then the keys to delete.
--@include maxmemory
allow_at_maxmemory(KEYS[1] .. '\0')
local last_value = 1 + 2 * tonumber(ARGV[1])
for at = 2, last_value, 2 do
  redis.call('ZADD', KEYS[1], 0, ARGV[at])
  if ARGV[at + 1] == '' then
    redis.call('HDEL', KEYS[2], ARGV[at])
  else
    redis.call('HSET', KEYS[2], ARGV[at], ARGV[at + 1])
  end
end
for at = last_value + 1, #ARGV do
  redis.call('HDEL', KEYS[2], ARGV[at])
  redis.call('ZREM', KEYS[1], ARGV[at])
end
