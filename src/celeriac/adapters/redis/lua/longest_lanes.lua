-- Finding the longest lanes of a queue, at equal distances among its entries. `index` is the key of the entries.
local PROBES = 500

local function lane_of(index, name)
  return {name = name, count = redis.call('ZLEXCOUNT', index, '[' .. name .. ' ', '(' .. name .. '!')}
end

local function is_longer(one, other)
  return one.count > other.count or (one.count == other.count and one.name < other.name)
end

-- Return the `name` and the `count` of entries of up to about PROBES lanes, the longest first.
local function longest_lanes(index)
  local lanes = {}
  local rank = 0
  local total = redis.call('ZCARD', index)
  while rank < total do
    local name = string.match(redis.call('ZRANGE', index, rank, rank)[1], '^%S*')
    if name ~= '\\/' then -- these messages have no lane
      lanes[#lanes + 1] = lane_of(index, name)
    end
    local stride = math.ceil((total - rank) / math.max(1, PROBES - #lanes))
    -- Read the first lanes one by one, because a queue often has few.
    rank = math.max(rank + (#lanes < PROBES / 2 and 1 or stride), redis.call('ZLEXCOUNT', index, '-', '(' .. name .. '!'))
  end
  table.sort(lanes, is_longer)
  return lanes
end
