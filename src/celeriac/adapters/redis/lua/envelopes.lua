-- Envelope helpers. Celeriac's envelopes begin with a marker (see celeriac._core.wire.envelope). Other envelopes are parsed
-- only if they may contain an ETA.
--@include bad_keys
--@include clock
--@include lanes

local FRESH_MARKER = '{"celeriac": [1, null, 0, 0, 0], '

-- Counts are capped at this value, so that they fit the fields that they are written to.
local COUNT_MAX = 2147483647

-- Return the marker's due time (or false), deliveries, crashes and history. Without a marker: false, 0, 0, 0.
local function read_marker(raw)
  if string.sub(raw, 1, 33) == FRESH_MARKER then
    return false, 0, 0, 0
  end
  local eta, deliveries, crashes, history = string.match(raw, '^{"celeriac": %[1, ([^,]+), (%d+), (%d+), (%d+)%], ')
  if not eta then
    return false, 0, 0, 0
  end
  local at = tonumber(eta)
  if not (at and at > -1e300 and at < 1e300) then -- also rejects NaN
    at = false
  end
  return at, math.min(tonumber(deliveries), COUNT_MAX), math.min(tonumber(crashes), COUNT_MAX), math.min(tonumber(history), COUNT_MAX)
end

-- Return the envelope with these counts in its marker. A value that is not a JSON object is returned unchanged.
local function with_marker(raw, eta, deliveries, crashes, history)
  local eta_text = eta and string.format('%.6f', eta) or 'null'
  deliveries = math.min(deliveries, COUNT_MAX)
  crashes = math.min(crashes, COUNT_MAX)
  history = math.min(history, COUNT_MAX)
  local mark = string.format('{"celeriac": [1, %s, %d, %d, %d], ', eta_text, deliveries, crashes, history)
  local last = select(2, string.find(raw, '^{"celeriac": %[1, [^,]+, %d+, %d+, %d+%], '))
  if last then
    return mark .. string.sub(raw, last + 1)
  elseif string.find(raw, '^{%s*"') then
    return mark .. string.sub(raw, 2)
  end
  return raw
end

-- Seconds before retrying a message that could not be pushed to its list.
local RETRY_DELAY = 10

-- Return the days from 1970-01-01 to a Gregorian date. Years are counted from March, so that leap days come last.
local function days_of(year, month, day)
  if month <= 2 then
    year = year - 1
    month = month + 12
  end
  local era = math.floor(year / 400)
  local of_era = year - era * 400
  local of_year = math.floor((153 * (month - 3) + 2) / 5) + day - 1
  return era * 146097 + of_era * 365 + math.floor(of_era / 4) - math.floor(of_era / 100) + of_year - 719468
end

-- Convert ISO 8601 text to POSIX seconds, assuming UTC if it has no offset. Return false if it is invalid.
local function posix_of(text)
  local year, month, day, rest = string.match(text, '^(%d%d%d%d)-(%d%d)-(%d%d)(.*)$')
  if not year then
    return false
  end
  local seconds = days_of(tonumber(year), tonumber(month), tonumber(day)) * 86400
  local hour, minute, second, tail = string.match(rest, '^[T ](%d%d):(%d%d):(%d%d%.?%d*)(.*)$')
  if not hour then
    return rest == '' and seconds or false
  end
  seconds = seconds + tonumber(hour) * 3600 + tonumber(minute) * 60 + tonumber(second)
  local sign, hours, minutes = string.match(tail, '^([+-])(%d%d):?(%d*)')
  if sign then
    local offset = tonumber(hours) * 3600 + (tonumber(minutes) or 0) * 60
    seconds = sign == '+' and seconds - offset or seconds + offset
  end
  return seconds
end

-- Return the time before which an envelope must not be delivered, or false.
local function due_of(raw)
  if string.sub(raw, 1, 16) == '{"celeriac": [1,' then
    return (read_marker(raw))
  end
  local at = 0
  repeat
    at = select(2, string.find(raw, '"eta":', at + 1, true))
    if not at then
      return false
    end
  until string.find(raw, '^%s*"', at + 1)
  local ok, reply = pcall(cjson.decode, raw)
  local headers = ok and type(reply) == 'table' and reply['headers']
  local eta = type(headers) == 'table' and headers['eta']
  return type(eta) == 'string' and posix_of(eta)
end

-- Return the task id from the envelope's correlation_id, which every producer sets, or '' if it has none.
local function id_of(raw)
  local id = string.match(raw, '"correlation_id": "([^"\\]*)"')
  if id then
    return id
  end
  local ok, reply = pcall(cjson.decode, raw)
  local properties = ok and type(reply) == 'table' and reply['properties']
  local found = type(properties) == 'table' and properties['correlation_id']
  return type(found) == 'string' and found or ''
end

-- Return the list key of a queue and level.
local function list_key(prefix, sep, queue, level)
  if (tonumber(level) or 0) == 0 then
    return prefix .. queue
  end
  return prefix .. queue .. sep .. string.format('%d', level)
end

-- Return the text that follows the envelope in the value of a Celeriac claim in Celery's registry.
local function value_end(queue)
  return ',"",' .. cjson.encode(queue) .. ']'
end

-- Extract the envelope from such a value.
local function envelope_of(value, queue)
  return string.sub(value, 2, -1 - #value_end(queue))
end

-- Add an envelope to the queue's due set. Messages with the same due time keep their arrival order.
local function put_due(own, queue, level, raw, at)
  local number = call_or_repair('INCR', own .. 'due-sequence')
  local score = string.format('%.6f', at)
  local entry = entry_of(raw)
  if entry then
    raw, entry = with_position(own, queue, raw, entry)
  end
  call_or_repair('ZADD', own .. 'due:' .. queue, score, string.format('%016x %d ', number, level) .. raw)
  if entry and is_ordered(entry) then
    lock_lane(own, queue, entry, string.format('delayed %s %x', score, number))
  end
  if call_or_repair('ZADD', own .. 'next-due', 'LT', 'CH', score, queue) == 1 and entry then
    wake_for_lanes(own, queue) -- so that its consumers learn the due time
  end
  call_or_repair('SADD', own .. 'queues', queue)
end

-- Publish a message of a lane.
local function send_to_lane(own, queue, raw, now)
  local entry, _, level = entry_of(raw)
  local at = read_marker(raw)
  if at and at > now then
    put_due(own, queue, tonumber(level) or 0, raw, at)
  else
    to_lane(own, queue, raw, entry)
  end
end

-- Return the order number of an envelope, or nil, and the index of the last byte before it. A message that was put into
-- its list from the front has an order number, and a list's front is sorted by them (see docs/design/redis.md).
local function order_of(raw)
  local field, order = string.match(string.sub(raw, -40), '(, "celeriac_order": (%-?%d+)})$')
  return tonumber(order), #raw - (field and #field or 1)
end

-- Return the envelope with this order number. A value that is not a JSON object is returned unchanged.
local function with_order(raw, order)
  if string.sub(raw, -1) ~= '}' or not string.find(raw, '^{%s*"') then
    return raw
  end
  return string.sub(raw, 1, select(2, order_of(raw))) .. string.format(', "celeriac_order": %.0f}', order)
end

local is_collected = {} -- by queue, whether this script has found no message with the priority "high" in its list

-- Publish a message with the priority "high" and no lane. It goes to the front of `list`, where Celery's workers see it,
-- and its order number there keeps requeued messages behind it. `raw` must have its position.
local function push_high(own, list, queue, raw)
  call_or_repair('SET', own .. 'high:' .. queue, list)
  is_collected[queue] = nil
  if is_bad_key(redis.pcall('RPUSH', list, with_order(raw, BY_AGE)), list) then
    send_to_lane(own, queue, raw, server_time())
  end
end

-- Move such messages, and those of list_limited.lua, from the list to their lanes, which sort them.
-- Return false if there were too many for one script.
local function collect_high(own, queue)
  local list = not is_collected[queue] and call_or_repair('GET', own .. 'high:' .. queue)
  if not list then
    is_collected[queue] = true
    return true
  end
  for _ = 1, 2000 do
    local raw = redis.pcall('LINDEX', list, -1)
    local entry = type(raw) == 'string' and entry_of(raw)
    if not (entry and (is_plain_high(entry) or is_listable(entry))) then
      redis.call('DEL', own .. 'high:' .. queue)
      return true
    end
    send_to_lane(own, queue, raw, server_time())
    redis.call('LREM', list, -1, raw) -- by value; see the note on truncated append-only files in claim.lua
  end
  return false
end

local first_order = nil

-- Return a message to its lane, or push it to the front of its list, with an order number before all others: the
-- negative time in microseconds. Return false if that fails, for example because the key is not a list.
local function to_front(own, list, queue, raw)
  local entry = entry_of(raw)
  if entry then
    to_lane(own, queue, raw, entry)
    return true
  end
  collect_high(own, queue) -- it would hide them
  if not first_order then
    local clock = redis.call('TIME')
    first_order = -(clock[1] * 1000000 + clock[2])
  end
  first_order = first_order - 1
  return not is_bad_key(redis.pcall('RPUSH', list, with_order(raw, first_order)), list)
end

-- Push a message to the front of `list`, its queue's list for `level`, and return true. If that fails, keep it in the
-- due set for another attempt and return false.
local function requeue(own, list, queue, level, raw)
  if to_front(own, list, queue, raw) then
    return true
  end
  put_due(own, queue, level, raw, server_time() + RETRY_DELAY)
  return false
end

-- Return the level if it is configured, otherwise 0, so that the message goes to a list that is consumed.
local function known_level(levels, level)
  for _, each in ipairs(levels) do
    if tonumber(each) == tonumber(level) then
      return each
    end
  end
  return 0
end

-- Return the due time of the first delayed message of a queue, or false.
local function first_due_at(own, queue)
  local due = own .. 'due:' .. queue
  local reply = redis.pcall('ZRANGE', due, 0, 0, 'WITHSCORES')
  return not is_bad_key(reply, due) and tonumber(reply[2]) or false
end

--@include ranges

-- Move due messages to their lanes or the front of their lists, earliest first, and no more than a claim can take.
-- Return their number, and the next due time or false.
-- A message that cannot be pushed is retried later. A malformed member is pushed as it is, and fails to decode there.
local function promote(prefix, own, sep, levels, queue, now, limit)
  local due = own .. 'due:' .. queue
  local first_at = first_due_at(own, queue)
  if not first_at or first_at > now then
    return 0, first_at
  end
  local at_most = string.format('%.6f', now)
  local members, bytes = read_range(function(offset, size)
    return redis.call('ZRANGEBYSCORE', due, '-inf', at_most, 'LIMIT', offset, size)
  end, tonumber(limit), CLAIM_BYTES_MAX)
  local moved = {}
  for at = #members, 1, -1 do
    local level, raw = string.match(members[at], '^%x+ (%d) (.*)$')
    if to_front(own, list_key(prefix, sep, queue, known_level(levels, level or 0)), queue, raw or members[at]) then
      moved[#moved + 1] = members[at]
    else
      redis.call('ZADD', due, string.format('%.6f', now + RETRY_DELAY), members[at])
    end
  end
  -- Remove last, and never by rank. See the note on truncated append-only files in claim.lua.
  if #members < limit and bytes < CLAIM_BYTES_MAX then
    redis.call('ZREMRANGEBYSCORE', due, '-inf', at_most)
  else
    for at = 1, #moved, 500 do
      redis.call('ZREM', due, unpack(moved, at, math.min(at + 499, #moved)))
    end
  end
  first_at = first_due_at(own, queue)
  if first_at then
    call_or_repair('ZADD', own .. 'next-due', string.format('%.6f', first_at), queue)
  else
    call_or_repair('ZREM', own .. 'next-due', queue)
  end
  return #members, first_at
end
