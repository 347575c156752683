-- Mark tasks as cancelled. An existing cancellation that expires later is kept.
-- KEYS: the cancellations. ARGV: the lifetime in seconds, then the task ids.
--@include clock
redis.call('ZREM', KEYS[1], '') -- a server at maxmemory allows this write, and then all later ones
local until_at = string.format('%.6f', server_time() + tonumber(ARGV[1]))
for place = 2, #ARGV do
  redis.call('ZADD', KEYS[1], 'GT', until_at, ARGV[place])
end
return #ARGV - 1
