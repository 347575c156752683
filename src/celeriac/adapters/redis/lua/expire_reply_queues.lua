-- Delete abandoned reply lists and per-worker queues, along with their bindings.
-- KEYS: the `replies` set; the prefix of Celeriac's own keys. ARGV: the maximum number; the list suffix of each
-- priority.
-- Returns the number of entries removed.
local clock = redis.call('TIME')
local expired = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', clock[1], 'LIMIT', 0, ARGV[1])
for _, member in ipairs(expired) do
  local is_valid, decoded = pcall(cjson.decode, member)
  is_valid = is_valid and type(decoded) == 'table'
  if is_valid and type(decoded[1]) == 'string' and type(decoded[2]) == 'string' and type(decoded[3]) == 'string' then
    redis.call('DEL', decoded[1])
    for place = 2, #ARGV do
      redis.call('DEL', decoded[1] .. ARGV[place])
    end
    redis.pcall('SREM', decoded[2], decoded[3])
    local own, queue = KEYS[2], decoded[4]
    if type(queue) == 'string' then
      for _, kind in ipairs({'due:', 'lanes:', 'lanes-ready:'}) do -- repair_lanes.lua removes the rest of the lanes
        redis.call('DEL', own .. kind .. queue)
      end
      redis.pcall('ZREM', own .. 'next-due', queue)
      if redis.call('EXISTS', own .. 'dead:' .. queue, own .. 'parked:' .. queue) == 0 then
        redis.pcall('SREM', own .. 'queues', queue)
      end
    end
  end
  redis.call('ZREM', KEYS[1], member)
end
return #expired
