-- Remove a consumer from the idle ones, and pass on the wakeups that may have gone to it.
-- KEYS: the prefix of Celeriac's own keys.
-- ARGV: the consumer's own channel; the number of levels; the levels; the queues.
--@include idle_consumers
--@include maxmemory
local own = KEYS[1]
local channel = ARGV[1]
local last_level = 2 + tonumber(ARGV[2])
local levels = {unpack(ARGV, 3, last_level)}
allow_at_maxmemory(own)
for at = last_level + 1, #ARGV do
  local queue = ARGV[at]
  local was_waiting = redis.pcall('ZREM', own .. 'idle:' .. queue, channel) == 1
  if not was_waiting and take_over_wakeup(own, queue, levels) then
    wake_idle(own, queue, 1)
  end
end
