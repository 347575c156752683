--@include chord_failures
--@include clock
--@include room
local DROPS_MAX, CHORD_BYTES, ENTRY_BYTES = 100, 1000, 200

-- On a server with maxmemory, count this failed chord, and delete the oldest others for which there is no room.
-- This one stays, because the task that completed it may have to run again to fail the body.
local function make_room_for_failed(entries, seconds)
  uncount_failed(saved)
  local bytes = CHORD_BYTES
  for _, entry in ipairs(entries) do
    bytes = bytes + #entry + ENTRY_BYTES
  end
  local total = bytes + tonumber(redis.call('HGET', failed_bytes, '') or 0)
  local room = room_for(total)
  if not room then
    return
  end
  for _, oldest in ipairs(redis.call('ZRANGE', failed_chords, 0, DROPS_MAX - 1)) do
    if total <= room then
      break
    end
    total = total - uncount_failed(oldest)
    if redis.call('HEXISTS', oldest .. string.sub(failures, #saved + 1), 'by') == 1 then
      for _, key in ipairs({results, extra, size, counted, saved, failures}) do
        redis.call('DEL', oldest .. string.sub(key, #saved + 1))
      end
    end
  end
  redis.call('ZADD', failed_chords, server_time(), saved)
  redis.call('HSET', failed_bytes, saved, bytes, '', redis.call('ZCARD', failed_chords) == 1 and bytes or total)
  redis.call('EXPIRE', failed_chords, seconds)
  redis.call('EXPIRE', failed_bytes, seconds)
end
