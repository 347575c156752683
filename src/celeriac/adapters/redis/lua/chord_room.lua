--@include chord_failures
--@include clock
--@include room
local DROPS_MAX = 100
local CHORD_BYTES = 1000
local ENTRY_BYTES = 200

-- Count this failed chord, delete the oldest others for which there is no room, and return how many were deleted.
-- This one stays, because the task that completed it may have to run again to fail the body.
local function make_room_for_failed(entries, seconds, count_max, bytes_max)
  uncount_failed(saved)
  local bytes = CHORD_BYTES
  for _, entry in ipairs(entries) do
    bytes = bytes + #entry + ENTRY_BYTES
  end
  local total = bytes + tonumber(redis.call('HGET', failed_bytes, '') or 0)
  local room = math.min(bytes_max, room_for(total) or bytes_max)
  local dropped = 0
  for _, oldest in ipairs(redis.call('ZRANGE', failed_chords, 0, DROPS_MAX - 1)) do
    if total <= room and redis.call('ZCARD', failed_chords) < count_max then
      break
    end
    total = total - uncount_failed(oldest)
    if redis.call('HEXISTS', oldest .. string.sub(failures, #saved + 1), 'completed_by') == 1 then
      dropped = dropped + 1
      for _, key in ipairs(chord_keys) do
        redis.call('DEL', oldest .. string.sub(key, #saved + 1))
      end
    end
  end
  redis.call('ZADD', failed_chords, server_time(), saved)
  redis.call('HSET', failed_bytes, saved, bytes, '', redis.call('ZCARD', failed_chords) == 1 and bytes or total)
  seconds = math.max(seconds, redis.call('TTL', failed_chords))
  redis.call('EXPIRE', failed_chords, seconds)
  redis.call('EXPIRE', failed_bytes, seconds)
  return dropped
end
