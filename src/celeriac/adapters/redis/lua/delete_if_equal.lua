-- Delete a key if it still has the expected value.
-- KEYS: the key. ARGV: the value; optionally the key's database and the database to switch back to.
if ARGV[2] then
  redis.call('SELECT', ARGV[2])
end
local count = 0
if redis.call('GET', KEYS[1]) == ARGV[1] then
  count = redis.call('DEL', KEYS[1])
end
if ARGV[2] then
  redis.call('SELECT', ARGV[3])
end
return count
