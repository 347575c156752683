-- Store messages from another store, each with a key. A message whose key exists is skipped.
-- KEYS: the prefix of Celeriac's own keys.
-- ARGV: the lifetime of the keys in milliseconds; and for each message: its key, its list, its envelope, the JSON of a
-- `BuryVerdict` with its queue and level, and the time of its burial, or '' if it waits.
--@include dead_letters
--@include wakeups

local own = KEYS[1]
local now = server_time()

for at = 2, #ARGV, 5 do
  local key, list, raw, fields, buried_at = unpack(ARGV, at, at + 4)
  if redis.call('EXISTS', key) == 0 then
    local letter = cjson.decode(fields)
    local due_at = read_marker(raw)
    if letter.index == cjson.null then
      letter.index = nil
    end
    -- The first write, which a server at maxmemory refuses.
    redis.call('SADD', own .. 'queues', letter.queue)
    if buried_at ~= '' then
      bury(own, tonumber(buried_at), letter, raw)
    elseif entry_of(raw) then
      send_to_lane(own, letter.queue, raw, now)
    elseif due_at and due_at > now then
      put_due(own, letter.queue, letter.level, raw, due_at)
    else
      redis.call('LPUSH', list, raw)
      notify_pollers(own, list)
    end
    redis.call('SET', key, '', 'PX', ARGV[1])
  end
end
