-- Remove expired cancellations, but renew those of dead letters, which may still be revived.
-- KEYS: the cancellations; the dead letters by task id.
-- ARGV: the expiry cutoff time; the renewal in seconds; the maximum number to process.
-- Returns the number of expired cancellations processed.
--@include clock
redis.call('ZREM', KEYS[1], '') -- a server at maxmemory allows this write, and then all later ones
local until_at = string.format('%.6f', server_time() + tonumber(ARGV[2]))
local expired = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[1], 'LIMIT', 0, ARGV[3])
for _, id in ipairs(expired) do
  if redis.call('HEXISTS', KEYS[2], id) == 1 then
    redis.call('ZADD', KEYS[1], until_at, id)
  else
    redis.call('ZREM', KEYS[1], id)
  end
end
return #expired
