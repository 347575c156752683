-- Restore one overdue message, unless it has been acknowledged or claimed again in the meantime.
-- KEYS: the prefix of Celeriac's own keys; the mutex; Celery's claim registry; its index; the destination lists.
-- ARGV: the mutex token; the tag; the expected value; the visibility timeout in seconds; the envelope to push. If there is
-- no destination list, also the queue, level, task id, task name and reason of the dead letter that it becomes.
-- Returns 1 if it was restored, otherwise 0.
--@include clock
--@include dead_letters
--@include wakeups
local own = KEYS[1]
local mutex = KEYS[2]
local registry = KEYS[3]
local index = KEYS[4]
local tag = ARGV[2]
local raw = ARGV[5]
local token = ARGV[1]
local expected = ARGV[3]
local visibility_s = tonumber(ARGV[4])
local now = server_time()
local score = redis.call('ZSCORE', index, tag)
if
  redis.call('GET', mutex) ~= token
  or not score
  or tonumber(score) > now - visibility_s
  or redis.call('HGET', registry, tag) ~= expected
then
  return 0
end
for at = 5, #KEYS do
  local kind = redis.call('TYPE', KEYS[at])['ok']
  if kind ~= 'list' and kind ~= 'none' then
    -- The queue's key has the wrong type. Retry after another visibility timeout.
    redis.call('ZADD', index, now, tag)
    return 0
  end
end
redis.call('ZREM', index, tag)
redis.call('HDEL', registry, tag)
for at = 5, #KEYS do
  redis.call('RPUSH', KEYS[at], raw)
  notify_pollers(own, KEYS[at])
end
if #KEYS == 4 then
  local queue, level, task_id, task, reason = unpack(ARGV, 6, 10)
  local index_arguments = {
    group = 'mixed-dead',
    mixed_group = 'mixed-dead',
    groups_max = 0,
    is_failure = false,
    extra_bytes = 0,
    error = cjson.encode({'', reason}),
  }
  local letter = {
    queue = queue,
    level = tonumber(level),
    task_id = task_id,
    task = task,
    reason = reason,
    index = index_arguments,
    deliveries = 1,
    crashes = 0,
  }
  bury(own, now, letter, raw)
end
return 1
