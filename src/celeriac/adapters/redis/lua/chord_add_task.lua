-- Increase a chord's size by one in Celery's counter, once per task.
-- KEYS: the extra count; the set of tasks already added (Celeriac's own key).
-- ARGV: the task id; the lifetime in seconds ('0' for none); the minimum lifetime of the set in seconds.
--@include maxmemory
local extra = KEYS[1]
local added = KEYS[2]
local task_id = ARGV[1]
local lifetime_s = ARGV[2]
local lifetime_min_s = ARGV[3]
allow_at_maxmemory(added)
if redis.call('SADD', added, task_id) == 1 then
  redis.call('INCRBY', extra, 1)
end
if lifetime_s ~= '0' then
  redis.call('EXPIRE', extra, lifetime_s)
end
redis.call('EXPIRE', added, math.max(tonumber(lifetime_s), tonumber(lifetime_min_s)))
return 1
