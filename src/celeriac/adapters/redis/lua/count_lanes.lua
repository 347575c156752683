-- Count the ready messages in the lanes of a queue.
-- KEYS: the prefix of Celeriac's own keys; the queue's first list. ARGV: the queue; the number of lanes to list; the
-- bytes of envelopes after which no more are read from lanes.
-- Returns the number in all lanes, and for each of the longest its name, its number, and its first message if that is ready:
-- either its entry and '', or '' and its envelope. A worker may have claimed the message before its entry is looked up.
--@include longest_lanes
local own = KEYS[1]
local queue = ARGV[1]
local limit = tonumber(ARGV[2])
local bytes_left = tonumber(ARGV[3])
local index = own .. 'lanes:' .. queue
local ready = own .. 'lanes-ready:' .. queue
local LOCKED_READ_MAX = 5000
local SUBLANES_READ_MAX = 16

-- The entries of an ordered lane include those that are claimed, delayed or parked. If there are too many to read, only
-- the first entry of a lane is checked.
local locked = {}
local reads_locked = redis.call('HLEN', own .. 'lanes-locked:' .. queue) <= LOCKED_READ_MAX
for _, entry in ipairs(reads_locked and redis.call('HKEYS', own .. 'lanes-locked:' .. queue) or {}) do
  local name = string.match(entry, '^%S*')
  locked[name] = (locked[name] or 0) + 1
end

-- Return the first entry of a lane. If it has sublanes, return the oldest of their first entries, for the lane's age.
local function first_of(name)
  local first = redis.call('ZRANGEBYLEX', index, '[' .. name .. ' ', '+', 'LIMIT', 0, 1)[1]
  if not first then -- its messages are all in the queue's list
    return nil
  end

  local lane = string.sub(first, 1, -18)
  local entry = redis.call('HEXISTS', own .. 'lanes-visits:' .. queue, lane) == 1 and first
  for _ = 1, entry and SUBLANES_READ_MAX or 0 do
    entry = redis.call('ZRANGEBYLEX', index, '(' .. string.sub(entry, 1, -14) .. '~', '(' .. lane .. '!', 'LIMIT', 0, 1)[1]
    if not entry then
      break
    elseif tonumber(string.sub(entry, -13), 16) < tonumber(string.sub(first, -13), 16) then
      first = entry
    end
  end
  return first
end

local lanes = longest_lanes(index)
for _, lane in ipairs(lanes) do
  lane.count = lane.count - (locked[lane.name] or 0)
end
local listed = add_listed(lanes, KEYS[2], '')

local result = {listed + redis.call('HLEN', ready) - lane_of(index, '\\/').count}
for at = 1, math.min(#lanes, limit) do
  local lane = lanes[at]
  if lane.count > 0 then
    local entry = first_of(lane.name)
    local is_in_lane = not lane.listed and redis.call('HEXISTS', ready, entry) == 1
    local count = (lane.listed or is_in_lane or reads_locked) and lane.count or lane.count - 1
    local raw = lane.listed
    if is_in_lane and bytes_left > 0 then
      raw = redis.call('HGET', ready, entry)
      bytes_left = bytes_left - #raw
    end
    result[#result + 1] = {lane.name, count, is_in_lane and not raw and entry or '', raw or ''}
  end
end
return result
