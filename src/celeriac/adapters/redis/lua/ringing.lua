-- Wakeups for consumers that poll a list because they have too many lists to block on.

local any_listed = nil

-- Publish a wakeup for this list if a consumer polls it.
local function ring(own, list)
  if any_listed == nil then
    any_listed = redis.call('EXISTS', own .. 'listed') == 1
  end
  if any_listed and redis.pcall('SISMEMBER', own .. 'listed', list) == 1 then
    redis.call('PUBLISH', own .. 'bell', list)
  end
end
