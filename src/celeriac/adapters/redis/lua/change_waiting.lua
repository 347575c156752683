-- Delete or replace waiting messages of one list or due set, or of the lanes of a queue. One that is no longer there is left alone.
-- KEYS: the prefix of Celeriac's own keys; the list, the due set or the ready messages of the lanes.
-- ARGV: for a list, the distances from its front between which the messages were, for a due set -1 twice, and for
-- lanes -2 twice; 1 to make them ready; the queue; 1 to put delayed ones into their list; the bytes at which a search
-- stops; and for each message: its envelope, member or entry, the new envelope or '', the new queue, its list and its level.
-- Returns the positions of the messages that were changed.
--@include envelopes
--@include list_ranges
--@include maxmemory
--@include wakeups
local own = KEYS[1]
local source = KEYS[2]
local near = tonumber(ARGV[1])
local far = tonumber(ARGV[2])
local makes_ready = ARGV[3] == '1'
local source_queue = ARGV[4]
local moves_to_list = ARGV[5] == '1'
local bytes_max = tonumber(ARGV[6])
local FIRST_MESSAGE = 7 -- in ARGV
-- How far a message is searched for if it has moved: workers take messages, and put a few back.
local SEARCHED_BEFORE = 500
local SEARCHED_BEHIND = 100
local is_due_set = far == -1
local is_lanes = far == -2
local REMOVED = 'celeriac: removed'
allow_at_maxmemory(own)

local indexes = {} -- by envelope, its negative index in the list

local function has_found_all()
  for at = FIRST_MESSAGE, #ARGV, 5 do
    if not indexes[ARGV[at]] then
      return false
    end
  end
  return true
end

local function search_from(position, count)
  local raws = read_list(source, position, count, bytes_max)
  for at, raw in ipairs(raws) do
    indexes[raw] = indexes[raw] or -position - at
  end
  return position + #raws
end

if far >= 0 then
  local searched_to = search_from(near, far - near)
  if not has_found_all() then
    local position = math.min(near, redis.call('LLEN', source))
    for at, raw in ipairs((read_list_before(source, position, SEARCHED_BEFORE, bytes_max))) do
      indexes[raw] = indexes[raw] or at - position - 1
    end
    search_from(searched_to, SEARCHED_BEHIND)
  end
end

-- Messages are added first and removed last. See the note on truncated append-only files in claim.lua.
local changed = {}
local removals = {}
local lists = {}
local left = {}
local shift = 0 -- the messages that were pushed to the front of the same list
for at = FIRST_MESSAGE, #ARGV, 5 do
  local old, new, queue, list, level = unpack(ARGV, at, at + 4)
  local score = is_due_set and redis.call('ZSCORE', source, old)
  if score or indexes[old] or (is_lanes and redis.call('HEXISTS', source, old) == 1) then
    local old_entry = old
    if not is_lanes then
      old_entry = entry_of(is_due_set and string.sub(old, 20) or old)
    end
    local entry = entry_of(new)
    local is_same_lane = entry and old_entry and string.sub(entry, 1, -17) == string.sub(old_entry, 1, -17)
    local stays = is_same_lane and queue == source_queue
    if stays then
      new = at_position(new, position_in(old_entry))
    elseif far < 0 then
      left[#left + 1] = old_entry
    end
    if stays and is_lanes then
      redis.call('HSET', source, old, new)
    elseif new ~= '' then
      if makes_ready then
        local was_pushed = requeue(own, list, queue, level, new)
        if was_pushed and list == source and not entry then
          shift = shift + 1
        end
      elseif score and not moves_to_list then
        put_due(own, queue, level, new, score)
      elseif entry and is_plain_high(entry) then
        push_high(own, list, queue, (as_last(own, new)))
      elseif entry then
        send_to_lane(own, queue, new, server_time())
      elseif is_bad_key(redis.pcall('LPUSH', list, new), list) then
        put_due(own, queue, level, new, server_time() + RETRY_DELAY)
      end
      lists[list] = true
    end
    changed[#changed + 1] = (at - FIRST_MESSAGE) / 5
    removals[#removals + 1] = score and old or indexes[old]
    indexes[old] = nil
  end
end
for _, one in ipairs(removals) do
  if is_due_set then
    redis.call('ZREM', source, one)
  else
    redis.call('LSET', source, one - shift, REMOVED)
  end
end
for _, entry in ipairs(left) do
  leave_lane(own, source_queue, entry)
end
if far >= 0 and #removals > 0 then
  -- From the nearer end, because LREM compares every message on its way.
  redis.call('LREM', source, 2 * near < redis.call('LLEN', source) and -#removals or #removals, REMOVED)
end
for list in pairs(lists) do
  notify_pollers(own, list)
end
return changed
