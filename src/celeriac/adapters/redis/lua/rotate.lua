-- Move messages from the front of a list to its back, for as long as they are among the given ones.
-- KEYS: the prefix of Celeriac's own keys; the list. ARGV: the envelopes. Returns their number, and the first or ''.
--@include maxmemory
allow_at_maxmemory(KEYS[1])
local given = {}
local count = 0
local first = nil
for _, raw in ipairs(ARGV) do
  given[raw] = true
end
while count < #ARGV and given[redis.call('LINDEX', KEYS[2], -1)] do
  local raw = redis.call('LMOVE', KEYS[2], KEYS[2], 'RIGHT', 'LEFT')
  given[raw] = nil
  count = count + 1
  first = first or raw
end
return {count, first or ''}
