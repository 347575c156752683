-- Increment an integer.
-- KEYS: the key. ARGV: the increment; the lifetime of a new key in milliseconds ('0' for none).
-- Returns 1 and the sum as text (Lua numbers have only 53 bits), or 0 and the value that could not be incremented.
local was_permanent = redis.call('PTTL', KEYS[1]) == -1
local old = redis.call('GET', KEYS[1])
local sum = old ~= '' and redis.pcall('INCRBY', KEYS[1], ARGV[1]) -- Kvrocks would take an empty value for 0
if type(sum) ~= 'number' then
  return {0, old}
end
-- Read before PEXPIRE, which deletes the key at once if the clock passes the new deadline during the command. On
-- Kvrocks, a key can also expire between any two commands.
local text = redis.call('GET', KEYS[1]) or string.format('%d', sum)
if ARGV[2] ~= '0' and not was_permanent and redis.call('PTTL', KEYS[1]) == -1 then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
end
return {1, text}
