-- Mark tasks as cancelled. An existing cancellation that expires later is kept.
-- KEYS: the cancellations; their times. ARGV: the lifetime in seconds, then the task ids.
--@include clock
redis.call('ZREM', KEYS[1], '') -- a server at maxmemory allows this write, and then all later ones
local now = server_time()
local revoked_at = string.format('%.6f', now)
local until_at = string.format('%.6f', now + tonumber(ARGV[1]))
for at = 2, #ARGV do
  redis.call('ZADD', KEYS[1], 'GT', until_at, ARGV[at])
  redis.call('HSET', KEYS[2], ARGV[at], revoked_at)
end
return #ARGV - 1
