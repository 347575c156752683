-- Set each key that is absent.
-- KEYS: the keys. ARGV: their lifetime in milliseconds; a prefix for allow_at_maxmemory; the value of each key.
-- Returns 1 for each key that was set, and 0 for each that exists.
--@include maxmemory
allow_at_maxmemory(ARGV[2])
local added = {}
for at, key in ipairs(KEYS) do
  added[at] = redis.call('SET', key, ARGV[at + 2], 'PX', ARGV[1], 'NX') and 1 or 0
end
return added
