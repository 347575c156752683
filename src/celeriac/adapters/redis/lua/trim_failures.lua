-- Delete a batch of the oldest failures that are outside the limits.
-- KEYS: the prefix of Celeriac's own keys. ARGV: the retention in seconds, or 0; the most failures; the most bytes; the
-- size of a batch. Returns the number that had expired, and the number dropped for lack of room.
--@include clock
--@include dead_letters
--@include maxmemory
--@include room
local own = KEYS[1]
local failed = own .. 'index:failed'
local totals = own .. 'index:totals'
local count = redis.call('ZCARD', failed)
if count == 0 then
  return {0, 0}
end
local keep_s = tonumber(ARGV[1])
local count_max = tonumber(ARGV[2])
local bytes_max = tonumber(ARGV[3])
local batch_size = tonumber(ARGV[4])
local expired_until = keep_s > 0 and (server_time() - keep_s) * 1e6 or 0
local bytes = tonumber(redis.call('HGET', totals, 'bytes') or 0)
bytes_max = math.min(bytes_max, room_for(bytes) or bytes_max)

allow_at_maxmemory(own)
local expired = 0
local dropped = 0
while count > 0 and expired + dropped < batch_size do
  local oldest, position = unpack(redis.call('ZRANGE', failed, 0, 0, 'WITHSCORES'))
  if tonumber(position) <= expired_until then
    expired = expired + 1
  elseif count > count_max or bytes > bytes_max then
    dropped = dropped + 1
  else
    break
  end
  if not remove_dead_letter(own, oldest) then
    -- The entry refers to a missing or malformed letter.
    redis.call('ZREM', failed, oldest)
    redis.call('HDEL', own .. 'dead-letters', oldest)
  end
  count = count - 1
  bytes = tonumber(redis.call('HGET', totals, 'bytes') or 0)
end
if count == 0 then
  -- If metadata was evicted or deleted, its bytes would otherwise count against the limit for ever.
  redis.call('HDEL', totals, 'bytes')
end
if dropped > 0 then
  redis.call('HINCRBY', totals, 'dropped', dropped)
end
return {expired, dropped}
