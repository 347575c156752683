-- Compare and set a value.
-- KEYS: the key. ARGV: '=' followed by the old value ('' for absent); the new value in the same form; its lifetime in
-- milliseconds ('0' for none); a prefix for allow_at_maxmemory.
-- Returns 1, or 0 if the current value differs.
--@include maxmemory
allow_at_maxmemory(ARGV[4])
local old = redis.call('GET', KEYS[1])
if ARGV[1] == '' then
  if old then
    return 0
  end
elseif not old or '=' .. old ~= ARGV[1] then
  return 0
end
if ARGV[2] == '' then
  if old then
    redis.call('DEL', KEYS[1])
  end
elseif ARGV[3] == '0' then
  redis.call('SET', KEYS[1], string.sub(ARGV[2], 2))
else
  redis.call('SET', KEYS[1], string.sub(ARGV[2], 2), 'PX', ARGV[3])
end
return 1
