-- Describe one lane of a queue, or the longest ones. Those are found at equal distances among the entries.
-- KEYS: the prefix of Celeriac's own keys; Celery's claim registry. ARGV: the queue; the number of lanes; a lane or ''.
-- Returns for each lane: its name, the number of its entries, and what find_in_lane.lua says about the first.
--@include find_in_lane
local own, queue = KEYS[1], ARGV[1]
local index, PROBES = own .. 'lanes:' .. queue, 500
local lanes = {}
local function add(name)
  lanes[#lanes + 1] = {name, redis.call('ZLEXCOUNT', index, '[' .. name .. ' ', '(' .. name .. '!')}
end
if ARGV[3] ~= '' then
  add(ARGV[3])
else
  local rank, total = 0, redis.call('ZCARD', index)
  while rank < total do
    local name = string.match(redis.call('ZRANGE', index, rank, rank)[1], '^%S*')
    add(name)
    local stride = math.ceil((total - rank) / math.max(1, PROBES - #lanes))
    -- Read the first lanes one by one, because a queue often has few.
    rank = math.max(rank + (#lanes < PROBES / 2 and 1 or stride), redis.call('ZLEXCOUNT', index, '-', '(' .. name .. '!'))
  end
end
table.sort(lanes, function(one, other) return one[2] > other[2] or (one[2] == other[2] and one[1] < other[1]) end)
local result = {}
for at = 1, math.min(#lanes, tonumber(ARGV[2])) do
  local name, count = unpack(lanes[at])
  if count > 0 then
    local first = redis.call('ZRANGEBYLEX', index, '[' .. name .. ' ', '+', 'LIMIT', 0, 1)[1]
    result[#result + 1] = {name, count, find_in_lane(own, KEYS[2], queue, first)}
  end
end
return result
