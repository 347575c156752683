-- Waking only some idle consumers for the lanes of a queue (see docs/design/redis.md). Without these keys, all are woken.
--   idle:<queue>       zset    the own channel of a consumer -> the time since which it has room and found no message
--   all-woken:<queue>  string  exists for a while after a sender has woken all consumers
--   woken-queues       set     the queues for which only some have been woken, until the next claim
--@include lanes

-- Return whether the first message of any lane is ready.
local function has_turns(own, queue, levels)
  local keys = {own .. 'turns:+:' .. queue}
  for _, level in ipairs(levels) do
    keys[#keys + 1] = own .. 'turns:' .. level .. ':' .. queue
  end
  return redis.call('EXISTS', unpack(keys)) > 0
end

-- Wake the `count` consumers that have been idle longest, or all if too few are known.
local function wake_idle(own, queue, count)
  while count > 0 do
    local channel = redis.pcall('ZPOPMIN', own .. 'idle:' .. queue)[1]
    if not channel then
      return wake_for_lanes(own, queue)
    end
    if redis.pcall('PUBLISH', channel, 'lane:' .. queue) == 1 then -- otherwise its connection has closed
      count = count - 1
    end
  end
  call_or_repair('SADD', own .. 'woken-queues', queue)
end

-- Take over a wakeup that went to only some consumers. Return whether the caller has to pass it on.
local function take_over_wakeup(own, queue, levels)
  return redis.pcall('SREM', own .. 'woken-queues', queue) == 1 and has_turns(own, queue, levels)
end
