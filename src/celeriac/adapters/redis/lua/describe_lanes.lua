-- Describe one lane of a queue, or the longest ones. Those are found at equal distances among the entries.
-- KEYS: the prefix of Celeriac's own keys; Celery's claim registry. ARGV: the queue; the number of lanes; a lane or ''.
-- Returns for each lane: its name, the number of its entries, and what find_in_lane.lua says about the first.
--@include find_in_lane
local own = KEYS[1]
local queue = ARGV[1]
local registry = KEYS[2]
local limit = tonumber(ARGV[2])
local only = ARGV[3]
local index = own .. 'lanes:' .. queue
local PROBES = 500
local lanes = {}
local function add(name)
  lanes[#lanes + 1] = {name = name, count = redis.call('ZLEXCOUNT', index, '[' .. name .. ' ', '(' .. name .. '!')}
end
if only ~= '' then
  add(only)
else
  local rank = 0
  local total = redis.call('ZCARD', index)
  while rank < total do
    local name = string.match(redis.call('ZRANGE', index, rank, rank)[1], '^%S*')
    if name ~= '\\/' then -- these messages have no lane
      add(name)
    end
    local stride = math.ceil((total - rank) / math.max(1, PROBES - #lanes))
    -- Read the first lanes one by one, because a queue often has few.
    rank = math.max(rank + (#lanes < PROBES / 2 and 1 or stride), redis.call('ZLEXCOUNT', index, '-', '(' .. name .. '!'))
  end
end
table.sort(lanes, function(one, other)
  return one.count > other.count or (one.count == other.count and one.name < other.name)
end)
local result = {}
for at = 1, math.min(#lanes, limit) do
  local name = lanes[at].name
  local count = lanes[at].count
  if count > 0 then
    local first = redis.call('ZRANGEBYLEX', index, '[' .. name .. ' ', '+', 'LIMIT', 0, 1)[1]
    result[#result + 1] = {name, count, find_in_lane(own, registry, queue, first)}
  end
end
return result
