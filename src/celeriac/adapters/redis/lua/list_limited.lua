-- Showing the backlog of a limit in its queue's first list, for the tools that read only the length of that list.
-- This is for limits without a key, whose calls are sent to the list anyway. A message keeps its entry and its lane
-- keeps its turn, so `collect_high` returns it to its position before the next claim.
--@include envelopes
local LIMITS_SEARCHED_MAX = 20
local LISTED_BYTES_MAX = 4000000 -- each count of the queue reads the listed messages

-- Return the first `most` entries of the lanes that may be listed.
local function listable_entries(own, queue, most)
  local index = own .. 'lanes:' .. queue
  local entries = {}
  local start = '[' .. UNKEYED_LIMIT
  for _ = 1, LIMITS_SEARCHED_MAX do
    local first = #entries < most and call_or_repair('ZRANGEBYLEX', index, start, '(limit:;', 'LIMIT', 0, 1)[1]
    if not first then
      break
    end
    local lane = string.match(first, '^limit::[^: ]*:?[^: ]*')
    if call_or_repair('HEXISTS', own .. 'lanes-paused:' .. queue, lane) == 0 then
      local range = {'[' .. lane .. ' f', '(' .. lane .. ' g', 'LIMIT', 0, most - #entries}
      for _, entry in ipairs(redis.call('ZRANGEBYLEX', index, unpack(range))) do
        entries[#entries + 1] = entry
      end
    end
    start = '(' .. lane .. ';' -- past its lanes for the keys of `fair_by`
  end
  return entries
end

-- Move up to `most` messages to the front of the list, the oldest first. One is moved only if the list is empty.
local function list_limited(own, list, queue, most)
  local front = redis.pcall('LINDEX', list, -1)
  if type(front) == 'table' or redis.pcall('SISMEMBER', own .. 'paused', queue) == 1 then
    return -- the key is not a list, or Celery's workers would ignore the pause
  end
  if front and is_listable(entry_of(front)) then
    is_collected[queue] = nil
    collect_high(own, queue) -- an older one may have been handed back
    front = redis.call('LINDEX', list, -1)
  end
  local entries = (most > 1 or not front) and listable_entries(own, queue, most) or {}
  if #entries > 0 then
    call_or_repair('SET', own .. 'high:' .. queue, list)
  end
  local count = 0
  local bytes = 0
  while count < #entries and bytes < LISTED_BYTES_MAX do
    count = count + 1
    bytes = bytes + call_or_repair('HSTRLEN', own .. 'lanes-ready:' .. queue, entries[count])
  end
  for at = count, 1, -1 do
    local raw = call_or_repair('HGET', own .. 'lanes-ready:' .. queue, entries[at])
    if raw then
      redis.call('RPUSH', list, with_order(raw, BY_AGE))
      redis.call('ZREM', own .. 'lanes:' .. queue, entries[at])
      redis.call('HDEL', own .. 'lanes-ready:' .. queue, entries[at])
    end
  end
end
