-- One step of a lease owner: settle messages, store result records, publish follow-ups and claim the next messages.
--
-- celeriac.adapters.redis.step prepends PREFIX, SEP, STEPS, UNACKED, INDEX, RESULT_DB and BROKER_DB.
-- ARGV[1] is msgpack:
--   {owner, join_state, lease, slot, number, tags, others, records, seen, queues, limit, inbox, base, janitor, skipped}
--   owner       the id of the lease owner
--   join_state  0: the owner holds claims, 1: it holds none, 2: it is not registered yet
--   tags        the tags of all receipts to settle
--   others      for each verdict other than an ack: {position in tags, verdict, step, queue, ...}, with
--               'R', after, deliveries, crashes, history, place; 'P', due time;
--               'B', id, task, reason, the `about` of dead_letters.lua or false, deliveries, crashes, and at position 0
--               the envelope of a message that was acknowledged before it ran;
--               'A' for the ack of a message of an ordered lane, with the envelope of its retry or nothing;
--               'F' and the envelope for a follow-up that has a lane
--   records     how many of the other arguments are records, each as: position in tags or 0, key, value, milliseconds;
--               the follow-ups come after them, each as: position in tags or 0, list, envelope
--   seen        SHA-1 -> 1, for stored records that are known not to be a SUCCESS; or 0
--   inbox       {step, queue} of the waiting connection that makes the request, or nil
--   base        the last key known to this owner, because a server may have lost its latest writes
--   janitor     the name of this process as janitor
--   skipped     the `change` of skipped_lanes.lua, or nil if the owner skips no lane
-- Returns 'lost', 'skipped' if the owner must send all the lanes that it skips, or
--   {first key, stale positions, runs, envelopes, cancelled positions, unsure records, due, now, bad keys}
--   runs        {step, position in queues, count, ...} flat: the lists that the envelopes came from
--   unsure      {position of a record, stored value, ...} flat: if there are any, nothing was settled or claimed
--   due         {position in queues, time as text, ...} flat

-- Each run creates the functions that it passes, so those that few steps need are included where they are used.
--@include envelopes
--@include wakeups
--@include maxmemory

local OWN = PREFIX .. 'celeriac:1:'
local CHUNK = 500
local FRESH_PLAIN = '{"celeriac": [1, null, 0, 0, 0], "b' -- the beginning of a new message without a lane
local KEEP_CANCELLED = 86400
-- The maximum number of messages examined per step, even if none is due, because a script blocks the server. A
-- connection that blocks on a list with messages left wakes immediately.
local EXAMINED_MAX = 2000
-- A step claims no more once its messages have this many bytes. Each is copied several times, which is much slower when
-- the copies do not fit in the CPU's cache or in memory that the server already has.
local BYTES_MAX = 1500000
-- A released message goes behind at most this many others, and this many bytes, because each of them is written again.
local AHEAD_MAX, AHEAD_BYTES_MAX = 4096, 16000000

local request = cmsgpack.unpack(ARGV[1])
local owner, join_state, lease, slot, number = request[1], request[2], request[3], request[4], request[5]
local tags, others, last_record = request[6], request[7], 1 + request[8]
local seen, queues, limit, inbox, base = request[9], request[10], request[11], request[12], request[13]
allow_at_maxmemory(OWN)
local NODE = OWN .. 'owner:' .. owner
local clock = redis.call('TIME')
local now = tonumber(clock[1]) + tonumber(clock[2]) / 1e6

-- A script that fails halfway is not rolled back. So the shared keys that it will write are probed first, and a wrong
-- type or a missing permission is reported before anything changes.
local function refusal(reply, key, kind)
  if type(reply) == 'table' and reply['err'] then
    if string.find(reply['err'], 'WRONGTYPE', 1, true) then
      return redis.error_reply('WRONGTYPE the key "' .. key .. '" is no ' .. kind .. ': rename or delete it')
    end
    return reply
  end
end
local refused = refusal(redis.pcall('HLEN', UNACKED), UNACKED, 'hash')
if limit > 0 then -- without a claim, the index is the first key written anyway
  refused = refused or refusal(redis.pcall('ZADD', INDEX, 'XX', 0, ''), INDEX, 'sorted set')
end
local probed = nil
for at = last_record + 2, #ARGV, 3 do
  if ARGV[at] ~= probed then
    probed = ARGV[at]
    refused = refused or refusal(redis.pcall('LLEN', probed), probed, 'list')
  end
end
local ends_at = redis.pcall('ZSCORE', OWN .. 'leases', owner)
refused = refused or refusal(ends_at, OWN .. 'leases', 'sorted set')
if refused then
  return refused
end

-- Pass the arguments in chunks, because Lua's stack is small.
local function in_chunks(call, key, items)
  for at = 1, #items, CHUNK do
    redis.call(call, key, unpack(items, at, math.min(at + CHUNK - 1, #items)))
  end
end

-- ------------------------------------------------------------------------------------------------ lease

local inbox_key = inbox and OWN .. 'inbox:' .. owner .. ':' .. inbox[1] .. ':' .. inbox[2]

-- Move the messages in the inbox back to their list.
local function empty_inbox()
  local list = list_key(PREFIX, SEP, inbox[2], inbox[1])
  while type(redis.pcall('LMOVE', inbox_key, list, 'LEFT', 'RIGHT')) == 'string' do end
end

if not ends_at and join_state < 2 then
  if inbox then
    empty_inbox()
  end
  return 'lost'
end
local known = redis.call('HMGET', NODE, 'last_key', 'fence:' .. slot)
if known[2] and number <= tonumber(known[2]) then
  -- The request was abandoned and fenced by recover.lua before it arrived.
  if inbox then
    empty_inbox()
  end
  return {0, {}, {}, {}, {}, {}, {}, clock, {}}
end
local SKIP, floors = nil, nil
if request[15] then
--@include skipped_lanes
  SKIP = OWN .. 'skip:' .. owner
  floors = update_skipped(OWN, SKIP, request[15])
  if not floors then
    return 'skipped'
  end
end
if join_state > 0 then
  -- An owner without claims may have let its lease expire, so it starts a new one here.
  if not ends_at or tonumber(ends_at) < now + lease * 0.75 then
    redis.call('ZADD', OWN .. 'leases', string.format('%.6f', now + lease), owner)
  end
elseif tonumber(ends_at) < now then
  -- The lease has expired, so its claims may be reclaimed at any time. It may settle, but must renew before it claims.
  limit = 0
end

-- ------------------------------------------------------------------------------------------------ settle

local gone, stale = {}, {}
local removed = 0
for at = 1, #tags, CHUNK do
  local reply = redis.pcall('ZREM', INDEX, unpack(tags, at, math.min(at + CHUNK - 1, #tags)))
  refused = refusal(reply, INDEX, 'sorted set')
  if refused then
    return refused
  end
  removed = removed + reply
end
if removed < #tags then
  -- The hash still shows which tags are stale, because it always changes together with the index.
  for at = 1, #tags do
    if redis.call('HEXISTS', UNACKED, tags[at]) == 0 then
      gone[at] = true
      stale[#stale + 1] = at
    end
  end
end

-- An integer, because a small sorted set stores scores as text and parses fractions slowly.
local claim_score = string.format('%d', now + math.max(300, lease * 3))

-- Records come first. A stored SUCCESS is never replaced, so if the script cannot read a stored record's state, nothing
-- is settled: the caller decodes that record and repeats the step.
local unsure = {}
if last_record > 1 then
--@include records
  if RESULT_DB ~= BROKER_DB then
    redis.call('SELECT', RESULT_DB)
  end
  for at = 2, last_record, 4 do
    local key, value, ms = ARGV[at + 1], ARGV[at + 2], ARGV[at + 3]
    if not gone[tonumber(ARGV[at])] and store_record(key, value, ms) == 2 then
      local old = redis.call('GET', key)
      if not old or (seen ~= 0 and seen[redis.sha1hex(old)]) then -- on Kvrocks it may just have expired
        put_record(key, value, ms)
      elseif old ~= value then -- otherwise the previous attempt stored it
        unsure[#unsure + 1] = (at - 2) / 4
        unsure[#unsure + 1] = old
      end
    end
  end
  if RESULT_DB ~= BROKER_DB then
    redis.call('SELECT', BROKER_DB)
  end
end
if #unsure > 0 then
  for at = 1, #tags do
    if not gone[at] then
      redis.call('ZADD', INDEX, claim_score, tags[at])
    end
  end
  return {0, {}, {}, {}, {}, unsure, {}, clock, bad_keys}
end

-- Merge released messages into the front of their list, by place. The list grows first and is then overwritten from the
-- front, so that no prefix of these commands loses a message (see the note on append-only files below).
local function merge_by_place(list, released)
  table.sort(released, function(one, other) return one.place < other.place end)
  local merged, ahead, bytes = {}, 0, 0
  local raw = redis.pcall('LINDEX', list, -1)
  local is_open = not is_bad_key(raw, list)
  for _, one in ipairs(released) do
    while is_open and raw and ahead < AHEAD_MAX and bytes < AHEAD_BYTES_MAX and (place_of(raw) or 1 / 0) < one.place do
      merged[#merged + 1] = raw
      ahead, bytes = ahead + 1, bytes + #raw
      raw = redis.call('LINDEX', list, -ahead - 1)
    end
    merged[#merged + 1] = one.raw
  end
  for at = #released, 1, -1 do
    is_open = is_open and not is_bad_key(redis.pcall('RPUSH', list, merged[at]), list)
  end
  for at = #released + 1, #merged do
    is_open = is_open and not is_bad_key(redis.pcall('LSET', list, -at, merged[at]), list)
  end
  return is_open
end

-- A lane that is freed and claimed again in one step wakes nobody.
defers_wakeups = limit > 0 and not inbox
local requeued = {}
for _, one in ipairs(others) do
  local at, verdict, step, queue = one[1], one[2], one[3], one[4]
  local value = at > 0 and not gone[at] and verdict ~= 'F' and redis.call('HGET', UNACKED, tags[at])
  local raw = value and envelope_of(value, queue) or one[11]
  local entry = raw and entry_of(raw)
  if (verdict == 'F' or verdict == 'A') and one[5] and not gone[at] then
    send_to_lane(OWN, queue, entry and at_position(one[5], string.sub(entry, -16)) or one[5], now)
  elseif raw then
    if verdict == 'A' then
      leave_lane(OWN, queue, entry or '')
    elseif verdict == 'R' then
      local after, deliveries, crashes = one[5], one[6], one[7]
      raw = with_marker(raw, (read_marker(raw)), deliveries, crashes, one[8])
      if after > 0 then
        put_due(OWN, queue, step, raw, now + after)
      elseif entry then
        to_lane(OWN, queue, raw, entry)
      else
        local list = list_key(PREFIX, SEP, queue, step)
        requeued[list] = requeued[list] or {}
        local place = place_of(raw) or one[9]
        table.insert(requeued[list], {raw = with_place(raw, place), place = place, queue = queue, step = step})
      end
    elseif verdict == 'P' then
      put_due(OWN, queue, step, raw, one[5])
    else
--@include dead_letters
      bury(OWN, now, queue, step, raw, one[5], one[6], one[7], one[8], one[9], one[10])
    end
  end
end
for list, released in pairs(requeued) do
  if not merge_by_place(list, released) then
    for _, one in ipairs(released) do
      put_due(OWN, one.queue, one.step, one.raw, now + RETRY_DELAY)
    end
  end
  notify_pollers(OWN, list)
end

for at = last_record + 1, #ARGV, 3 do
  if not gone[tonumber(ARGV[at])] then
    redis.call('LPUSH', ARGV[at + 1], ARGV[at + 2])
    notify_pollers(OWN, ARGV[at + 1])
  end
end
in_chunks('HDEL', UNACKED, tags)
-- Reserve the claim keys before using any, so that none is issued twice even if the script fails later.
local first = math.max(tonumber(known[1] or 0), base)
if slot == 0 then
  local last = string.format('%d', first + math.max(0, limit))
  redis.call('HSET', NODE, 'last_request', number, 'stale', table.concat(stale, ' '), 'last_key', last)
end

-- ------------------------------------------------------------------------------------------------ claim

local runs, envelopes, cancelled, due = {}, {}, {}, {}
if limit <= 0 then
  if inbox then
    -- The lease must be renewed first, so make the caller poll again shortly.
    empty_inbox()
    due = {-1, '0'}
  elseif request[11] > 0 and queues[1] then
    due = {1, string.format('%.6f', now + 1)} -- this step may be the answer to the only wakeup for a lane
  end
  return {0, stale, runs, envelopes, cancelled, unsure, due, clock, bad_keys}
end

-- Usually nothing is paused, cancelled, delayed or in a lane, and one command confirms that.
local rare_keys = {OWN .. 'paused', OWN .. 'cancelled'}
for at = 1, math.min(#queues, CHUNK) do
  rare_keys[2 * at + 1], rare_keys[2 * at + 2] = OWN .. 'due:' .. queues[at], OWN .. 'lanes:' .. queues[at]
end
local is_plain = #queues <= CHUNK and redis.pcall('EXISTS', unpack(rare_keys)) == 0
local paused, any_cancelled, laned = false, false, nil -- `laned` has the positions of the queues with lanes
if not is_plain then
  -- Return whether the key exists with this type.
  local function exists(key, kind)
    local reply = redis.call('TYPE', key)['ok']
    if reply ~= kind and reply ~= 'none' then
      bad_keys[#bad_keys + 1] = key
    end
    return reply == kind
  end

  paused = exists(OWN .. 'paused', 'set')
  any_cancelled = exists(OWN .. 'cancelled', 'zset')
end
local open, parked, examined, bytes, is_cut_short = {}, false, 0, 0, false

-- A server that dies while writing its append-only file may keep the first part of a step and replay it at a later
-- start (see docs/adr/0004). A removal by position would then hit other messages. So messages are removed from their
-- lists last, when nothing is left to truncate. Before Redis 7, reading the end of a long list is slow, so they are
-- popped at once.
local reads_first = rawget(redis, 'REDIS_VERSION_NUM') ~= nil -- older versions do not define it
local taken, emptied = {}, {}

-- Return up to `wanted` next messages of a list, or false if the key is not a list.
local function next_of(list, wanted)
  if not reads_first then
    local raws = redis.pcall('RPOP', list, wanted) or {}
    return not is_bad_key(raws, list) and raws
  end
  local before = taken[list] or 0
  local raws = redis.pcall('LRANGE', list, -before - wanted, -before - 1)
  if is_bad_key(raws, list) then
    return false
  end
  local count = #raws
  if count > 0 then
    if before == 0 then
      emptied[#emptied + 1] = list
    end
    taken[list] = before + count
    for at = 1, count / 2 do
      raws[at], raws[count + 1 - at] = raws[count + 1 - at], raws[at]
    end
  end
  return raws
end

-- Return how many messages to read next. A few are read first, and their size shows how many more are likely to fit.
local function room()
  if examined >= EXAMINED_MAX or bytes >= BYTES_MAX then
    return 0
  end
  local fit = bytes > 0 and math.ceil((BYTES_MAX - bytes) * #envelopes / bytes) or CHUNK
  return math.min(CHUNK, limit - #envelopes, 1 + 15 * examined, fit)
end

-- Claim these envelopes of one queue and step, and move those that are not due yet to the due set. `entries` has the
-- entry of each that comes from a lane. Return the fields and values for `lanes-held`.
local function claim(position, step, raws, entries)
  local queue = queues[position]
  local base = 'celeriac:' .. owner .. ':'
  local tail = ':' .. string.format('%d', step) .. ':' .. queue
  local ending = value_end(queue)
  local values, scores, claimed, away = {}, {}, 0, entries and {}
  for index = 1, #raws do
    local raw = raws[index]
    local entry = entries and entries[index]
    local is_rare = not entry and string.sub(raw, 1, 35) ~= FRESH_PLAIN
    local at = is_rare and due_of(raw)
    if at and at > now then
      put_due(OWN, queue, step, raw, at)
      parked = true
    elseif is_rare and entry_of(raw) then
      -- It was restored to the list after the visibility timeout.
      to_lane(OWN, queue, raw, (entry_of(raw)))
      is_cut_short = true
    else
      local count = #envelopes + 1
      envelopes[count] = raw
      bytes = bytes + #raw
      local tag = base .. string.format('%d', first + count) .. tail
      claimed = claimed + 1
      values[2 * claimed - 1] = tag
      values[2 * claimed] = '[' .. raw .. ending
      if entry and is_ordered(entry) then
        away[#away + 1] = entry
        away[#away + 1] = 'claimed ' .. tag
      end
      if any_cancelled then
        local id = id_of(raw)
        local until_at = redis.call('ZSCORE', OWN .. 'cancelled', id)
        if until_at then
          cancelled[#cancelled + 1] = count
          if tonumber(until_at) < now + KEEP_CANCELLED / 24 then
            redis.call('ZADD', OWN .. 'cancelled', string.format('%.6f', now + KEEP_CANCELLED), id)
          end
        end
      end
    end
  end
  if claimed > 0 then
    -- Insert in reverse, so that each member sorts before the existing ones and a small set need not be traversed.
    for index = claimed, 1, -1 do
      scores[#scores + 1] = claim_score
      scores[#scores + 1] = values[2 * index - 1]
    end
    redis.call('ZADD', INDEX, unpack(scores))
    redis.call('HSET', UNACKED, unpack(values))
    runs[#runs + 1] = step
    runs[#runs + 1] = position
    runs[#runs + 1] = claimed
  end
  return away
end

local inbox_items = nil
if inbox then
  -- The inbox is claimed first. If it is empty, the wait ended without a message and nothing is claimed.
  if paused and redis.call('SISMEMBER', OWN .. 'paused', inbox[2]) == 1 then
    empty_inbox()
    return {first, stale, runs, envelopes, cancelled, unsure, {-1, '0'}, clock, bad_keys}
  end
  inbox_items = redis.call('LRANGE', inbox_key, 0, CHUNK - 1)
  if #inbox_items == 0 then
    return {first, stale, runs, envelopes, cancelled, unsure, due, clock, bad_keys}
  end
  redis.call('HSET', NODE, 'last_key', string.format('%d', first + limit + #inbox_items))
end

-- Everything that can fail runs before anything is claimed.
local paused_lanes, is_due_in_lane, may_have_lanes = nil, false, not is_plain
if may_have_lanes and #queues > 1 and #queues <= CHUNK then
  local keys = {}
  for at = 1, #queues do
    keys[at] = rare_keys[2 * at + 2]
  end
  may_have_lanes = redis.call('EXISTS', unpack(keys)) > 0
end
for position, queue in ipairs(queues) do
  local is_open = not (paused and redis.call('SISMEMBER', OWN .. 'paused', queue) == 1)
  if is_open then
    open[#open + 1] = position
    local next_at, member = nil, nil
    if not is_plain then
      next_at, member = select(2, promote(PREFIX, OWN, SEP, STEPS, queue, now, limit))
    end
    if next_at then
      is_due_in_lane = is_due_in_lane or entry_of(string.sub(member, 20, 400))
      due[#due + 1] = position
      due[#due + 1] = string.format('%.6f', next_at)
    end
  end
  if may_have_lanes and redis.call('EXISTS', OWN .. 'lanes:' .. queue) == 1 then
    laned = laned or {}
    laned[position] = true
    paused_lanes = not is_open and position or paused_lanes
  end
end
local claim_lanes = nil
if laned and not inbox then
--@include claim_lanes
end

if inbox_items then
  local position = 1
  for at, queue in ipairs(queues) do
    if queue == inbox[2] then
      position = at
    end
  end
  claim(position, inbox[1], inbox_items)
end
if inbox and laned then
  is_cut_short = true -- the request is too old to know which lanes are skipped
else
  -- Usually the lists are empty, and one EXISTS for all is cheaper than one read per list.
  local lists, filled = {}, 0
  for _, step in ipairs(STEPS) do
    for _, position in ipairs(open) do
      lists[#lists + 1] = list_key(PREFIX, SEP, queues[position], step)
    end
  end
  for at = 1, #lists, CHUNK do
    local last = math.min(at + CHUNK - 1, #lists)
    local reply = redis.pcall('EXISTS', unpack(lists, at, last))
    filled = filled + (type(reply) == 'number' and reply or last - at + 1)
  end
  for at, list in ipairs(lists) do
    if (filled == 0 and not laned) or #envelopes >= limit then
      break
    end
    local position, step, exists = open[(at - 1) % #open + 1], STEPS[math.ceil(at / #open)], false
    local wanted = not (laned and laned[position] and claim_lanes(position, step, list)) and filled > 0 and room() or 0
    while wanted > 0 do
      local raws = next_of(list, wanted)
      exists = exists or not raws or #raws > 0
      if not raws then
        break -- the key is not a list
      end
      examined = examined + #raws
      claim(position, step, raws)
      wanted = #raws == wanted and room() or 0
    end
    if exists then
      filled = filled - 1
    end
  end
  if parked then
    due = {}
    for _, position in ipairs(open) do
      local next_one = redis.pcall('ZRANGE', OWN .. 'due:' .. queues[position], 0, 0, 'WITHSCORES')
      if next_one[2] then
        due[#due + 1] = position
        due[#due + 1] = next_one[2]
      end
    end
  elseif #due > 0 and not is_due_in_lane and redis.pcall('GET', OWN .. 'janitor') ~= request[14] then
    -- Only the process that parked a message and the janitor wake up at its due time. Otherwise all workers would. No
    -- process parks the message of a lane.
    due = {}
  end
end
if open[1] and (is_cut_short or bytes >= BYTES_MAX or (laned and examined >= EXAMINED_MAX)) then
  -- More may be waiting, and a lane or a list that is only polled would not say so.
  due[#due + 1] = open[1]
  due[#due + 1] = string.format('%.6f', now)
elseif paused_lanes then
  due[#due + 1] = paused_lanes
  due[#due + 1] = string.format('%.6f', now + 1)
end
if defers_wakeups then
  for queue in pairs(woken) do
    local keys = {}
    for at, step in ipairs(STEPS) do
      keys[at] = OWN .. 'turns:' .. step .. ':' .. queue
    end
    if redis.call('EXISTS', unpack(keys)) > 0 then
      wake_for_lanes(OWN, queue)
    end
  end
end
if #envelopes > 0 then
  -- Shorten a long idle lease. This also applies to a connection that began to wait while claims were still held.
  if ends_at and tonumber(ends_at) > now + lease then
    redis.call('ZADD', OWN .. 'leases', string.format('%.6f', now + lease), owner)
  end
  -- `a` is the time of the last claim. An owner that believes it is idle may not have read this reply yet.
  redis.call('HSET', NODE, 'claim:' .. slot, cmsgpack.pack({number, first, queues, runs}), 'claimed_at', clock[1])
end
if inbox_items then
  redis.call('LTRIM', inbox_key, #inbox_items, -1)
end
for _, list in ipairs(emptied) do
  redis.call('LTRIM', list, 0, -taken[list] - 1)
end
return {first, stale, runs, envelopes, cancelled, unsure, due, clock, bad_keys}
