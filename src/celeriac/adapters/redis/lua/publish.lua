-- Store a batch of messages, some of which have a lane, and the number of the batch.
-- KEYS: the prefix of Celeriac's own keys; the publisher's marker.
-- ARGV: the number; its lifetime in seconds; and for each message: its queue, its list and its envelope.
--@include envelopes
--@include wakeups
local own, now, probed = KEYS[1], server_time(), {}
-- A script that fails halfway is not rolled back.
for at = 3, #ARGV, 3 do
  local list = ARGV[at + 1]
  if not probed[list] and not entry_of(ARGV[at + 2]) then
    probed[list] = redis.call('LLEN', list)
  end
end
-- The first write, which a server at maxmemory refuses.
redis.call('SET', KEYS[2], 0, 'EX', ARGV[2])
local lanes, seen, added = {}, {}, {}
for at = 3, #ARGV, 3 do
  local queue, list, raw = ARGV[at], ARGV[at + 1], ARGV[at + 2]
  local entry, turn, step = entry_of(raw)
  if not entry then
    redis.call('LPUSH', list, raw)
  else
    send_to_lane(own, queue, raw, now, true)
    if not seen[turn .. step .. queue] then
      seen[turn .. step .. queue], lanes[#lanes + 1] = true, {queue, entry}
    end
  end
end
for _, lane in ipairs(lanes) do
  added[lane[1]] = added[lane[1]] or call_or_repair('SADD', own .. 'laned', lane[1])
  update_turn(own, lane[1], lane[2])
end
for list in pairs(probed) do
  notify_pollers(own, list)
end
return redis.call('SET', KEYS[2], ARGV[1], 'EX', ARGV[2])
