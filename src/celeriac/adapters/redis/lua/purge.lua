-- Delete the waiting messages of a queue. Returns their number.
-- KEYS: its due set; the entries, ready messages and other messages of its lanes; then its lists and its other keys.
-- ARGV: the number of lists; the queue.
--@include placeholder
local due = KEYS[1]
local entries = KEYS[2]
local ready = KEYS[3]
local locked_key = KEYS[4]
local count = redis.call('ZCARD', due) + redis.call('HLEN', ready) - count_placeholder(KEYS[5], ARGV[2])
for nth = 5, 4 + ARGV[1] do
  count = count + redis.call('LLEN', KEYS[nth])
end
local locked = redis.call('HGETALL', locked_key)
redis.call('UNLINK', unpack(KEYS))
for at = 1, #locked, 2 do
  if not string.find(locked[at + 1], '^delayed ') then -- a claimed or parked message stays first in its lane
    redis.call('HSET', locked_key, locked[at], locked[at + 1])
    redis.call('ZADD', entries, 0, locked[at])
  end
end
return count
