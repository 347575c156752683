-- Record one finished header task of a chord in Celery's keys. The task that completes the chord takes all results.
-- KEYS: as in chord_failures.lua; and Celeriac's own keys of this task: `own_results` (the results that it took) and
-- `marker` (exists once it has taken them).
-- ARGV: the task's member in `counted`; its result entry; '1' if results are ordered; its score; the minimum lifetime
-- of the keys in seconds ('0' leaves it unchanged); that of `own_results` in milliseconds; that of `marker` in seconds;
-- the seconds for which a failure can be retried, or '' for a success; the most failed chords; their most bytes.
-- Returns {-1} if another task took the results, {0} if some are missing, or {1, entries, saved group or ''}, to
-- which a failed chord adds the seconds for which it can be retried and the number of chords that it displaced. The task
-- that took the results gets them again until they expire, so that it can be rerun after a crash.
--@include maxmemory
--@include chord_failures
--@include chord_room
local own_results = KEYS[10]
local marker = KEYS[11]
local member = ARGV[1]
local entry = ARGV[2]
local starts_ordered = ARGV[3] == '1'
local score = ARGV[4]
local lifetime_s = ARGV[5]
local results_lifetime_ms = ARGV[6]
local marker_lifetime_s = ARGV[7]
local retry_s = ARGV[8]
local failed_max = tonumber(ARGV[9])
local failed_bytes_max = tonumber(ARGV[10])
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
local dispatch_state = redis.call('GET', dispatch)
if dispatch_state == 'done' then
  return {-1}
end

local kind = kind_of(results)
local valid_kinds = {none = true, zset = true, list = true}
if not valid_kinds[kind] then
  return redis.error_reply('WRONGTYPE the parts of this chord are a ' .. kind)
end
local is_failure = retry_s ~= ''
if has_own_keys and not is_failure then
  withdraw(member)
end
local wanted = tonumber(redis.call('GET', size) or '')
local more = tonumber(redis.call('GET', extra) or '0') or 0
redis.call('GET', saved) -- if the key has another type, this fails before the result is counted
local ordered = kind == 'zset' or (kind == 'none' and starts_ordered)
if redis.call('SADD', counted, member) == 1 then
  if ordered then
    redis.call('ZADD', results, score, entry)
  else
    redis.call('RPUSH', results, entry)
  end
  if is_failure then
    local own = tonumber(retry_s)
    local others = 0
    if has_own_keys and redis.call('EXISTS', failures) == 1 then
      others = keep_seconds()
    end
    local life = math.max(own, tonumber(lifetime_s), tonumber(marker_lifetime_s), redis.call('TTL', size), redis.call('TTL', failures))
    redis.call('HSET', failures, member, entry)
    redis.call('EXPIRE', failures, life)
    redis.call('SET', longest, math.max(own, others), 'EX', life)
    if redis.call('HEXISTS', failures, 'completed_by') == 1 then
      keep_chord(life)
    end
  end
end
if lifetime_s ~= '0' then
  -- Never shorten the lifetime that the chord's sender set.
  local life = math.max(tonumber(lifetime_s), redis.call('TTL', size))
  for _, key in ipairs({results, extra, size, counted, saved}) do
    redis.call('EXPIRE', key, life)
  end
end

local stored = ordered and redis.call('ZCARD', results) or redis.call('LLEN', results)
if not wanted or stored < wanted + more then
  if has_own_keys and redis.call('HGET', failures, 'completed_by') == member then
    return {1, all_of(results), redis.call('GET', saved) or '', keep_seconds()}
  end
  return {0}
end
if dispatch_state then
  return {-1}
end
-- Read first: a short lifetime can end at once.
local entries = all_of(results)
local saved_group = redis.call('GET', saved) or ''
if (has_own_keys or is_failure) and redis.call('EXISTS', failures) == 1 then
  local keep = keep_seconds()
  if keep > 0 then
    local life = math.max(keep, tonumber(marker_lifetime_s))
    redis.call('HSET', failures, 'completed_by', member)
    redis.call('INCR', extra)
    keep_chord(life)
    local dropped = make_room_for_failed(entries, life, failed_max, failed_bytes_max)
    return {1, entries, saved_group, keep, dropped}
  end
  redis.call('DEL', failures, longest)
end
redis.call('SET', marker, 1, 'EX', marker_lifetime_s)
redis.call('RENAME', results, own_results)
redis.call('PEXPIRE', own_results, results_lifetime_ms)
redis.call('DEL', extra, size, counted)
if lifetime_s ~= '0' then
  redis.call('EXPIRE', saved, lifetime_s + 1) -- rounded up, so that it outlasts `own_results`
end
redis.call('SET', dispatch, 'done', 'EX', 300)
return {1, entries, saved_group}
