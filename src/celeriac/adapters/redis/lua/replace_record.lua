-- Replace a record that the caller has inspected, and publish the new one.
-- KEYS: the key. ARGV: the inspected value; the new value; its lifetime in milliseconds ('0' for none).
-- Returns 1, or 0 if the value has changed since.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then
  return 0
end
if ARGV[3] == '0' then
  redis.call('SET', KEYS[1], ARGV[2])
else
  redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
end
redis.call('PUBLISH', KEYS[1], ARGV[2])
return 1
