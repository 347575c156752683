-- Restore one overdue message, unless it has been acknowledged or claimed again in the meantime.
-- KEYS: the prefix of Celeriac's own keys; the mutex; Celery's claim registry; its index; the destination lists.
-- ARGV: the mutex token; the tag; the expected value; the visibility timeout in seconds; the envelope to push. If there is
-- no destination list, also the queue, step, task id, task name and reason of the dead letter that it becomes.
-- Returns 1 if it was restored, otherwise 0.
--@include clock
--@include dead_letters
--@include wakeups
local own, mutex, registry, index = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local tag, raw = ARGV[2], ARGV[5]
local now = server_time()
local score = redis.call('ZSCORE', index, tag)
if
  redis.call('GET', mutex) ~= ARGV[1]
  or not score
  or tonumber(score) > now - tonumber(ARGV[4])
  or redis.call('HGET', registry, tag) ~= ARGV[3]
then
  return 0
end
for place = 5, #KEYS do
  local kind = redis.call('TYPE', KEYS[place])['ok']
  if kind ~= 'list' and kind ~= 'none' then
    -- The queue's key has the wrong type. Retry after another visibility timeout.
    redis.call('ZADD', index, now, tag)
    return 0
  end
end
redis.call('ZREM', index, tag)
redis.call('HDEL', registry, tag)
for place = 5, #KEYS do
  redis.call('RPUSH', KEYS[place], raw)
  notify_pollers(own, KEYS[place])
end
if #KEYS == 4 then
  local about = {'mixed-dead', 'mixed-dead', 0, 0, 0, cjson.encode({'', ARGV[10]})}
  bury(own, now, ARGV[6], tonumber(ARGV[7]), raw, ARGV[8], ARGV[9], ARGV[10], about, 1, 0)
end
return 1
