-- Replace a record that the caller has inspected, and publish the new one.
-- KEYS: the key. ARGV: the inspected value ('' for absent); the new value; its lifetime in milliseconds ('0' for none).
-- Returns 1, or 0 if the value has changed since.
--@include maxmemory
--@include records
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then
  return 0
end
allow_at_maxmemory(KEYS[1] .. '\0') -- the outcome of the task takes the place of this record
put_record(KEYS[1], ARGV[2], ARGV[3])
return 1
