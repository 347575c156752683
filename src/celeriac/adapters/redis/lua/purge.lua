-- Delete the waiting messages of a queue. Returns their number.
-- KEYS: its due set; the entries, ready messages and other messages of its lanes; then its lists and turns.
-- ARGV: the number of lists.
local count = redis.call('ZCARD', KEYS[1]) + redis.call('HLEN', KEYS[3])
for place = 5, 4 + ARGV[1] do
  count = count + redis.call('LLEN', KEYS[place])
end
local held = redis.call('HGETALL', KEYS[4])
redis.call('UNLINK', unpack(KEYS))
for at = 1, #held, 2 do
  if not string.find(held[at + 1], '^delayed ') then -- a claimed or parked message stays first in its lane
    redis.call('HSET', KEYS[4], held[at], held[at + 1])
    redis.call('ZADD', KEYS[2], 0, held[at])
  end
end
return count
