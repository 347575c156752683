-- Compare and set a value.
-- KEYS: the key. ARGV: '=' followed by the old value ('' for absent); the new value in the same form; its lifetime in
-- milliseconds ('0' for none); a prefix for allow_at_maxmemory.
-- Returns 1, or 0 if the current value differs.
--@include maxmemory
local key = KEYS[1]
local expected = ARGV[1]
local new = ARGV[2]
local lifetime_ms = ARGV[3]
local prefix = ARGV[4]
allow_at_maxmemory(prefix)
local old = redis.call('GET', key)
if expected == '' then
  if old then
    return 0
  end
elseif not old or '=' .. old ~= expected then
  return 0
end
if new == '' then
  if old then
    redis.call('DEL', key)
  end
elseif lifetime_ms == '0' then
  redis.call('SET', key, string.sub(new, 2))
else
  redis.call('SET', key, string.sub(new, 2), 'PX', lifetime_ms)
end
return 1
