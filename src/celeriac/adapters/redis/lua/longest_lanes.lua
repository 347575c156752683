-- Finding the longest lanes of a queue, at equal distances among its entries. `index` is the key of the entries.
--@include lanes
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

-- Add the messages that list_limited.lua has moved to the front of `list` to `lanes`, and return their number. Such a
-- lane gets the envelope of its first message as `listed`. If `only` is not '', other lanes are left out.
local function add_listed(lanes, list, only)
  local by_name = {}
  for _, lane in ipairs(lanes) do
    by_name[lane.name] = lane
  end
  local count = 0
  while count < LISTED_MAX do
    local raw = redis.pcall('LINDEX', list, -count - 1)
    local entry = type(raw) == 'string' and entry_of(raw)
    if not is_listable(entry) then
      break
    end
    count = count + 1
    local name = string.match(entry, '^%S*')
    if not by_name[name] and only == '' then
      by_name[name] = {name = name, count = 0}
      lanes[#lanes + 1] = by_name[name]
    end
    local lane = by_name[name] or {count = 0}
    lane.count = lane.count + 1
    lane.listed = lane.listed or raw
  end
  table.sort(lanes, is_longer)
  return count
end
