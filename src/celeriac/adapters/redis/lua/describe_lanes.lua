-- Describe one lane of a queue, or the longest ones. Those are found at equal distances among the entries.
-- KEYS: the prefix of Celeriac's own keys; Celery's claim registry; the queue's first list.
-- ARGV: the queue; the number of lanes; a lane or ''; the bytes at which to stop reading messages.
-- Returns two lists. The first has for each lane its name, the number of its entries, and what find_in_lane.lua says
-- about the first. The second has the names of the lanes that were left out for their size.
--@include find_in_lane
--@include longest_lanes
local own = KEYS[1]
local queue = ARGV[1]
local registry = KEYS[2]
local limit = tonumber(ARGV[2])
local only = ARGV[3]
local index = own .. 'lanes:' .. queue
local lanes = only == '' and longest_lanes(index) or {lane_of(index, only)}
add_listed(lanes, KEYS[3], only)
local rows = {}
local unread = {}
local bytes_left = tonumber(ARGV[4])
for at = 1, math.min(#lanes, limit) do
  local name = lanes[at].name
  local count = lanes[at].count
  if lanes[at].listed then
    rows[#rows + 1] = {name, count, 'ready', lanes[at].listed, ''}
  elseif count > 0 and bytes_left <= 0 then
    unread[#unread + 1] = name
  elseif count > 0 then
    local first = redis.call('ZRANGEBYLEX', index, '[' .. name .. ' ', '+', 'LIMIT', 0, 1)[1]
    local row = {name, count, find_in_lane(own, registry, queue, first)}
    rows[#rows + 1] = row
    bytes_left = bytes_left - #(row[4] or '')
  end
end
return {rows, unread}
