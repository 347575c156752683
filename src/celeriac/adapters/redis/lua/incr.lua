-- Increment an integer.
-- KEYS: the key. ARGV: the increment; the lifetime of a new key in milliseconds ('0' for none).
-- Returns 1 and the sum as text (Lua numbers have only 53 bits), or 0 and the value that could not be incremented.
local old = redis.call('GET', KEYS[1])
local sum = redis.pcall('INCRBY', KEYS[1], ARGV[1])
if type(sum) == 'table' then
  return {0, old}
end
if not old and ARGV[2] ~= '0' then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return {1, redis.call('GET', KEYS[1])}
