-- Delete abandoned reply lists and per-worker queues, along with their bindings.
-- KEYS: the `replies` set; the prefix of Celeriac's own keys. ARGV: the maximum number; the list suffix of each
-- priority.
-- Returns the number of entries removed.
local replies = KEYS[1]
local own = KEYS[2]
local limit = ARGV[1]
local clock = redis.call('TIME')
local expired = redis.call('ZRANGEBYSCORE', replies, '-inf', clock[1], 'LIMIT', 0, limit)
for _, member in ipairs(expired) do
  local is_valid, decoded = pcall(cjson.decode, member)
  local list, bindings, binding, queue = unpack(is_valid and type(decoded) == 'table' and decoded or {}, 1, 4)
  if type(list) == 'string' and type(bindings) == 'string' and type(binding) == 'string' then
    redis.call('DEL', list)
    for at = 2, #ARGV do
      redis.call('DEL', list .. ARGV[at])
    end
    redis.pcall('SREM', bindings, binding)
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
  redis.call('ZREM', replies, member)
end
return #expired
