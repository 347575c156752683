-- Record one finished header task of a chord in Celery's keys. The task that completes the chord takes all results.
-- KEYS: as in chord_failures.lua; and Celeriac's own keys of this task: `own_results` (the results that it took), `marker` (exists once it has taken them).
-- ARGV: the task's member in `counted`; its result entry; '1' if results are ordered; its score; the minimum lifetime
-- of the keys in seconds ('0' leaves it unchanged); that of `own_results` in milliseconds; that of `marker` in seconds;
-- the seconds for which a failure can be retried, or '' for a success; the most failed chords; their most bytes.
-- Returns {-1} if another task took the results, {0} if some are missing, or {1, entries, saved group or ''}, to
-- which a failed chord adds the seconds for which it can be retried and the number of chords that it displaced. The task
-- that took the results gets them again until they expire, so that it can be rerun after a crash.
--@include maxmemory
--@include chord_failures
--@include chord_room
local own_results, marker = KEYS[10], KEYS[11]
allow_at_maxmemory(own_results)

local function kind_of(key)
  return redis.call('TYPE', key)['ok']
end

local function all_of(key)
  if kind_of(key) == 'zset' then
    return redis.call('ZRANGE', key, 0, -1)
  end
  return redis.call('LRANGE', key, 0, -1)
end

local has_own_keys = redis.call('EXISTS', own_results, marker, failures) > 0
if has_own_keys and redis.call('EXISTS', own_results, marker) > 0 then
  return {1, all_of(own_results), redis.call('GET', saved) or ''}
end
local claimant = redis.call('GET', claim)
if claimant == 'done' then
  return {-1}
end

local kind = kind_of(results)
local valid_kinds = {none = true, zset = true, list = true}
if not valid_kinds[kind] then
  return redis.error_reply('WRONGTYPE the parts of this chord are a ' .. kind)
end
local is_failure = ARGV[8] ~= ''
if has_own_keys and not is_failure then
  withdraw(ARGV[1])
end
local wanted = tonumber(redis.call('GET', size) or '')
local more = tonumber(redis.call('GET', extra) or '0') or 0
redis.call('GET', saved)
local ordered = kind == 'zset' or (kind == 'none' and ARGV[3] == '1')
if redis.call('SADD', counted, ARGV[1]) == 1 then
  if ordered then
    redis.call('ZADD', results, ARGV[4], ARGV[2])
  else
    redis.call('RPUSH', results, ARGV[2])
  end
  if is_failure then
    local own, others = tonumber(ARGV[8]), has_own_keys and redis.call('EXISTS', failures) == 1 and keep_seconds() or 0
    local life = math.max(own, tonumber(ARGV[5]), tonumber(ARGV[7]), redis.call('TTL', size), redis.call('TTL', failures))
    redis.call('HSET', failures, ARGV[1], ARGV[2])
    redis.call('EXPIRE', failures, life)
    redis.call('SET', longest, math.max(own, others), 'EX', life)
    if redis.call('HEXISTS', failures, 'completed_by') == 1 then
      keep_chord(life)
    end
  end
end
if ARGV[5] ~= '0' then
  -- Never shorten the lifetime that the chord's sender set.
  local life = math.max(tonumber(ARGV[5]), redis.call('TTL', size))
  for at = 1, 4 do
    redis.call('EXPIRE', KEYS[at], life)
  end
  redis.call('EXPIRE', saved, life)
end

local stored = ordered and redis.call('ZCARD', results) or redis.call('LLEN', results)
if not wanted or stored < wanted + more then
  if has_own_keys and redis.call('HGET', failures, 'completed_by') == ARGV[1] then
    return {1, all_of(results), redis.call('GET', saved) or '', keep_seconds()}
  end
  return {0}
end
if claimant then
  return {-1}
end
local completed = {1, all_of(results), redis.call('GET', saved) or ''} -- read first: a short lifetime can end at once
if (has_own_keys or is_failure) and redis.call('EXISTS', failures) == 1 then
  local keep = keep_seconds()
  if keep > 0 then
    local life = math.max(keep, tonumber(ARGV[7]))
    redis.call('HSET', failures, 'completed_by', ARGV[1])
    redis.call('INCR', extra)
    keep_chord(life)
    local dropped = make_room_for_failed(completed[2], life, tonumber(ARGV[9]), tonumber(ARGV[10]))
    return {1, completed[2], completed[3], keep, dropped}
  end
  redis.call('DEL', failures, longest)
end
redis.call('SET', marker, 1, 'EX', ARGV[7])
redis.call('RENAME', results, own_results)
redis.call('PEXPIRE', own_results, ARGV[6])
redis.call('DEL', extra, size, counted)
if ARGV[5] ~= '0' then
  redis.call('EXPIRE', saved, ARGV[5] + 1) -- rounded up, so that it outlasts `own_results`
end
redis.call('SET', claim, 'done', 'EX', 300)
return completed
