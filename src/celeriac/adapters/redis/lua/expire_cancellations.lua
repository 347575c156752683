-- Remove expired cancellations, but renew those of dead letters, which may still be revived.
-- KEYS: the cancellations; the dead letters by task id; the times of the cancellations.
-- ARGV: the expiry cutoff time; the renewal in seconds; the maximum number to process.
-- Returns the number of expired cancellations processed.
--@include clock
local cancellations = KEYS[1]
local letter_ids = KEYS[2]
local cutoff = ARGV[1]
local renewal_s = tonumber(ARGV[2])
local limit = ARGV[3]
redis.call('ZREM', cancellations, '') -- a server at maxmemory allows this write, and then all later ones
local until_at = string.format('%.6f', server_time() + renewal_s)
local expired = redis.call('ZRANGEBYSCORE', cancellations, '-inf', cutoff, 'LIMIT', 0, limit)
for _, id in ipairs(expired) do
  if redis.call('HEXISTS', letter_ids, id) == 1 then
    redis.call('ZADD', cancellations, until_at, id)
  else
    redis.call('ZREM', cancellations, id)
    redis.call('HDEL', KEYS[3], id)
  end
end
return #expired
