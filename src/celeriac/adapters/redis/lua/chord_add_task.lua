-- Increase a chord's size by one in Celery's counter, once per task.
-- KEYS: the extra count; the set of tasks already added (Celeriac's own key).
-- ARGV: the task id; the lifetime in seconds ('0' for none); the minimum lifetime of the set in seconds.
--@include maxmemory
allow_at_maxmemory(KEYS[2])
if redis.call('SADD', KEYS[2], ARGV[1]) == 1 then
  redis.call('INCRBY', KEYS[1], 1)
end
if ARGV[2] ~= '0' then
  redis.call('EXPIRE', KEYS[1], ARGV[2])
end
redis.call('EXPIRE', KEYS[2], math.max(tonumber(ARGV[2]), tonumber(ARGV[3])))
return 1
