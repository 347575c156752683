-- Store a worker's weights where claims read them, unless the server has these or newer ones.
-- KEYS: the prefix of Celeriac's own keys. ARGV: the series; the version; the other fields of the hash, with their values.
--
-- The state store has the weights, so the hash weights:<series> is only a copy. Its fields are:
--   "version"  that of the weights
--   "3f"       the weights of the lanes whose names end so, by their last 16 characters: " 9689a2ef7a05593f=3 ..."
-- A request that finds no copy or an older one is declined, and its worker then runs this script. The copy therefore
-- returns after it was lost, and may expire.
--@include maxmemory
local KEEP_S = 600
local key = KEYS[1] .. 'weights:' .. ARGV[1]
if (tonumber(redis.pcall('HGET', key, 'version')) or -1) >= tonumber(ARGV[2]) then
  return 0
end

allow_at_maxmemory(KEYS[1])
redis.call('UNLINK', key)
for at = 3, #ARGV, 2 do
  redis.call('HSET', key, ARGV[at], ARGV[at + 1])
end
redis.call('HSET', key, 'version', ARGV[2])
return redis.call('EXPIRE', key, KEEP_S)
