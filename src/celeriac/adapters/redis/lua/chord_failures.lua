-- The keys of a chord, and functions on its failures. chords.py describes the keys and when a chord is resumable.
-- A script that includes this file has these KEYS:
--   results (.j), extra (.t), size (.s), counted (.d), dispatch (.c), saved (the key of the group)
--   failures       hash  failed member of `counted` -> its entry. In a resumable chord, the field 'completed_by'
--                        names the member that completed it, or is '' once that member's own failure is withdrawn.
--   failed_chords  zset  the `saved` key of each resumable chord -> the time at which it failed
--   failed_bytes   hash  the same keys -> the size of the chord in bytes, and '' -> their sum
local results, extra, size, counted, dispatch, saved, failures, failed_chords, failed_bytes = unpack(KEYS)
-- The longest time in seconds for which one of the failures can be retried. If the server has evicted it, 30 days apply.
local longest = failures .. '-keep'

local function keep_seconds()
  return tonumber(redis.call('GET', longest) or 30 * 86400)
end

-- Stop counting a chord among the failed ones, and return its size in bytes.
local function uncount_failed(chord)
  redis.call('ZREM', failed_chords, chord)
  local bytes = tonumber(redis.call('HGET', failed_bytes, chord) or 0)
  if bytes > 0 then
    redis.call('HDEL', failed_bytes, chord)
    redis.call('HINCRBY', failed_bytes, '', -bytes)
  end
  return bytes
end

-- Remove a member's result if it is a failure. The last failure reopens the chord.
local function withdraw(member)
  local entry = redis.call('HGET', failures, member)
  if not entry then
    return
  end
  redis.call('HDEL', failures, member)
  redis.call('SREM', counted, member)
  if redis.call('TYPE', results)['ok'] == 'list' then
    redis.call('LREM', results, 1, entry)
  else
    redis.call('ZREM', results, entry)
  end
  if redis.call('HLEN', failures) == 1 and redis.call('HDEL', failures, 'completed_by') == 1 then
    redis.call('DECR', extra)
    uncount_failed(saved)
  end
  if redis.call('EXISTS', failures) == 0 then
    redis.call('DEL', longest)
  end
end

local chord_keys = {results, extra, size, counted, saved, failures, longest}

-- Set the lifetime of all keys of the chord.
local function keep_chord(seconds)
  for _, key in ipairs(chord_keys) do
    redis.call('EXPIRE', key, seconds)
  end
end
