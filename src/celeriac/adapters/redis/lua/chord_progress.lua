-- Read how many header tasks of a chord are counted. It writes nothing.
-- KEYS: as in chord_failures.lua. ARGV: none.
-- Returns {counted tasks, all tasks}, or {} if the chord is not registered or has completed for good.
--@include chord_failures
local wanted = tonumber(redis.call('GET', size) or '')
if not wanted or redis.call('GET', dispatch) == 'done' then
  return {}
end
local added = tonumber(redis.call('GET', extra) or 0) - redis.call('HEXISTS', failures, 'completed_by')
-- Older releases of Celery do not fill `counted`, so the results themselves are counted.
if redis.call('TYPE', results)['ok'] == 'zset' then
  return {redis.call('ZCARD', results), wanted + added}
end
return {redis.call('LLEN', results), wanted + added}
