-- Wakeups for consumers that poll a list instead of blocking on it.

local any_listed = nil

-- Publish a wakeup for this list if a consumer polls it.
local function notify_pollers(own, list)
  if any_listed == nil then
    any_listed = redis.call('EXISTS', own .. 'listed') == 1
  end
  if any_listed and redis.pcall('SISMEMBER', own .. 'listed', list) == 1 then
    redis.pcall('PUBLISH', own .. 'bell', list) -- ACL rules may forbid the channel
  end
end
