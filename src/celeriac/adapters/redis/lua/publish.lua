-- Store a batch of messages, which may have lanes, and the number of the batch.
-- KEYS: the prefix of Celeriac's own keys; the publisher's marker.
-- ARGV: the number; its lifetime in seconds; 1 to store them even at maxmemory; and for each message: its queue, its
-- list or '' if it has a lane, and its envelope.
-- A message with the priority "high" and no lane has both a list and an entry.
--@include envelopes
--@include idle_consumers
--@include maxmemory
--@include wakeups
local WAKE_ALL_EACH_S = 60 -- a new consumer learns from that wakeup that the queue has lanes
defers_wakeups = true
local own = KEYS[1]
local now = server_time()
local lists = {}
local marker = KEYS[2]
local number = ARGV[1]
local marker_s = ARGV[2]
-- A script that fails halfway is not rolled back.
for at = 5, #ARGV, 3 do
  if ARGV[at] ~= '' and not lists[ARGV[at]] then
    lists[ARGV[at]] = redis.call('LLEN', ARGV[at])
  end
end
if ARGV[3] == '1' then
  allow_at_maxmemory(own)
end
-- Otherwise this is the first write, which a server at maxmemory refuses.
redis.call('SET', marker, 0, 'EX', marker_s)

-- The script blocks the server, so ready messages are written many at a time, which `to_lane` would not do.
local runs = {}
local function write(queue)
  local run = runs[queue]
  runs[queue] = nil
  call_or_repair('SADD', own .. 'queues-with-lanes', queue)
  call_or_repair('HSET', own .. 'lanes-ready:' .. queue, unpack(run.ready))
  call_or_repair('ZADD', own .. 'lanes:' .. queue, unpack(run.entries))
  for _, entry in ipairs(run.firsts) do
    update_turn(own, queue, entry, not is_ordered(entry))
  end
end

local seen = {}
local high = {}
for at = 4, #ARGV, 3 do
  local queue = ARGV[at]
  local list = ARGV[at + 1]
  local raw = ARGV[at + 2]
  if list ~= '' and entry_of(raw) then
    high[#high + 1] = {list = list, queue = queue, raw = (as_last(own, raw))}
  elseif list ~= '' then
    redis.call('LPUSH', list, raw)
  elseif string.sub(raw, 1, 33) ~= FRESH_MARKER then
    if runs[queue] then
      write(queue)
    end
    send_to_lane(own, queue, raw, now)
  else
    local run = runs[queue] or {ready = {}, entries = {}, firsts = {}}
    local count = #run.ready
    local stored, entry = as_last(own, raw)
    run.ready[count + 1] = entry
    run.ready[count + 2] = stored
    run.entries[count + 1] = '0'
    run.entries[count + 2] = entry
    local lane = string.sub(entry, 1, -14) .. queue -- with its sublane
    if not seen[lane] then
      seen[lane] = true
      run.firsts[#run.firsts + 1] = entry
    end
    runs[queue] = run
    if count >= 1000 then
      write(queue)
    end
  end
end
for queue in pairs(runs) do
  write(queue)
end
for at = #high, 1, -1 do
  push_high(own, high[at].list, high[at].queue, high[at].raw)
end
for queue in pairs(woken) do
  if redis.call('SET', own .. 'all-woken:' .. queue, 1, 'NX', 'EX', WAKE_ALL_EACH_S) then
    wake_for_lanes(own, queue)
  else
    wake_idle(own, queue, 1)
  end
end
for list in pairs(lists) do
  notify_pollers(own, list)
end
return redis.call('SET', marker, number, 'EX', marker_s)
