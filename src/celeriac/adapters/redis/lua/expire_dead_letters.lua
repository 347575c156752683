-- Delete expired dead letters and parked messages.
-- KEYS: the prefix of Celeriac's own keys. ARGV: the retention in seconds; the maximum number per kind and queue.
-- Returns the number deleted.
--@include clock
--@include dead_letters
local own = KEYS[1]
local before = string.format('%.6f', server_time() - tonumber(ARGV[1]))
local count = 0
for _, queue in ipairs(redis.call('SMEMBERS', own .. 'queues')) do
  for _, kind in ipairs({'dead:', 'parked:'}) do
    local numbers = redis.pcall('ZRANGEBYSCORE', own .. kind .. queue, '-inf', before, 'LIMIT', 0, ARGV[2])
    for _, number in ipairs(numbers) do
      if not remove_dead_letter(own, number) then
        -- The entry refers to a missing or malformed dead letter.
        redis.call('ZREM', own .. kind .. queue, number)
        redis.call('HDEL', own .. 'dead-letters', number)
      end
      count = count + 1
    end
  end
end
return count
