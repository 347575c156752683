-- Wakeups for consumers that poll a list instead of blocking on it.

local is_any_polled = nil

-- Publish a wakeup for this list if a consumer polls it.
local function notify_pollers(own, list)
  if is_any_polled == nil then
    is_any_polled = redis.call('EXISTS', own .. 'polled-lists') == 1
  end
  if is_any_polled and redis.pcall('SISMEMBER', own .. 'polled-lists', list) == 1 then
    redis.pcall('PUBLISH', own .. 'wakeup', list) -- ACL rules may forbid the channel
  end
end
