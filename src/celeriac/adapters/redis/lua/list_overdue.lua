-- Take Celery's restore mutex and list the overdue claims of Celery workers and of unknown owners.
-- KEYS: the prefix of Celeriac's own keys; the mutex; Celery's claim registry; its index.
-- ARGV: the mutex token; its lifetime in milliseconds; the visibility timeout in seconds; the maximum number of claims.
-- Returns 0 if the mutex is taken. Otherwise returns 1, and then the tag and value of each claim.
--@include clock
--@include maxmemory
local own = KEYS[1]
local mutex = KEYS[2]
local registry = KEYS[3]
local index = KEYS[4]
local token = ARGV[1]
local mutex_ms = ARGV[2]
local visibility_s = tonumber(ARGV[3])
local limit = ARGV[4]
local now = server_time()
local before = string.format('%.6f', now - visibility_s)
local tags = redis.call('ZRANGEBYSCORE', index, '-inf', before, 'LIMIT', 0, limit)
allow_at_maxmemory(own)
if not redis.call('SET', mutex, token, 'NX', 'PX', mutex_ms) then
  return {0}
end
local result = {1}
for _, tag in ipairs(tags) do
  local owner = string.match(tag, '^celeriac:([^:]*):')
  local value = redis.call('HGET', registry, tag)
  if not value then
    redis.call('ZREM', index, tag)
  elseif not (owner and redis.call('ZSCORE', own .. 'leases', owner)) then
    result[#result + 1] = tag
    result[#result + 1] = value
  end
end
return result
