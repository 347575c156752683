-- Part of step_claim.lua: claims from the lanes of a queue in one priority step, of which its list is one.
-- The ordered lanes share the turn of the list in ORDERED_STEP, where the oldest message goes first.

-- The maximum number of skipped lanes that a step passes.
local PASSED_MAX = 20000
local passed = 0

local ORDERED_DIGIT = tostring(STEPS[1]) -- the step in which ordered lanes are stored

-- Return the first `wanted` lanes between two negative places that are not skipped, and their places. The floors do not
-- cover such places, so a skipped lane goes to the back of the turns.
local function first_between(turns, low, high, wanted)
  local members = {}
  local places = {}
  while #members < wanted and passed < PASSED_MAX do
    local count = wanted - #members
    local reply = call_or_repair('ZRANGEBYSCORE', turns, low, high, 'WITHSCORES', 'LIMIT', #members, count)
    for at = 1, #reply, 2 do
      if floors and redis.call('HEXISTS', skip_key, string.sub(reply[at], 1, -3)) == 1 then
        redis.call('ZADD', turns, string.format('%d', next_lane_number(OWN)), reply[at])
        passed = passed + 1
      else
        members[#members + 1] = reply[at]
        places[#places + 1] = tonumber(reply[at + 1])
      end
    end
    if #reply < 2 * count then
      break
    end
  end
  return members, places
end

-- Return the next `wanted` lanes in turn that are not skipped. The caller must end the turn of each.
local function next_turns(turns, wanted)
  if not floors then
    return redis.call('ZRANGEBYSCORE', turns, BY_AGE_END, '+inf', 'LIMIT', '0', string.format('%d', wanted))
  end
  local found = first_between(turns, BY_AGE_END, '0', wanted)
  local last_skipped = nil
  local offset = 0
  local count = wanted
  while #found < wanted and passed < PASSED_MAX do
    local members = redis.call('ZRANGEBYSCORE', turns, '(' .. (floors[turns] or 0), '+inf', 'LIMIT', offset, count)
    local names = {}
    for at, member in ipairs(members) do
      names[at] = string.sub(member, 1, -3)
    end
    for at, is_skipped in ipairs(#names > 0 and redis.call('HMGET', skip_key, unpack(names)) or {}) do
      if #found == wanted then
        break
      elseif is_skipped then
        last_skipped = members[at]
        passed = passed + 1
        offset = -1
      else
        found[#found + 1] = members[at]
      end
      offset = offset + 1
    end
    if last_skipped then
      floors[turns] = redis.call('ZSCORE', turns, last_skipped)
      last_skipped = nil
      redis.call('HSET', skip_key, ' floors', cmsgpack.pack(floors))
    end
    if #members < count then
      break
    end
    count = math.min(2 * count, CHUNK)
  end
  is_cut_short = is_cut_short or passed >= PASSED_MAX
  return found
end

-- Return whether a message of the list was sent before the ordered one with this place. The delivery tag of Celeriac's
-- senders has the time. Other messages, and those from a clock that is ahead, alternate with ordered ones.
local function is_older(raw, place)
  local _, tag_at = string.find(raw, '"delivery_tag": "', 1, true)
  local digits = tag_at and string.match(raw, '^%x+%-(%x+)', tag_at + 1)
  local sent_us = digits and #digits == 13 and tonumber(digits, 16)
  if sent_us and sent_us <= now * 1e6 then
    return BY_AGE + sent_us <= place
  end
  return redis.call('HINCRBY', OWNER_KEY, 'alternations', 1) % 2 == 1
end

-- Return up to `share` envelopes of the list and entries of ordered lanes, the oldest first, and whether there are more.
local function read_by_age(round, share)
  local list = round.list
  local members = {}
  local places = nil
  if round.ordered_turns then
    members, places = first_between(round.ordered_turns, '-inf', BY_AGE_END, share + 1)
  end
  local before = read_counts[list or ''] or 0
  local waiting = list and members[1] and redis.pcall('LRANGE', list, -before - share, -before - 1) or {}
  local items = {}
  local from_list = 0
  local from_lanes = 0
  while #items < share and from_lanes < #members do
    local raw = waiting[#waiting - from_list]
    if raw and is_older(raw, places[from_lanes + 1]) then
      from_list = from_list + 1
      items[#items + 1] = raw
    else
      from_lanes = from_lanes + 1
      local entry = first_entries(OWN, round.queue, members[from_lanes], ORDERED_DIGIT, '1')[1]
      round.served_ordered[#round.served_ordered + 1] = members[from_lanes]
      if entry then
        round.is_entry[entry] = true
        items[#items + 1] = entry
      end
    end
  end
  local wanted = from_list + share - #items
  local raws = list and wanted > 0 and next_of(list, wanted) or {}
  for at = from_list + 1, #raws do
    items[#items + 1] = raws[at]
  end
  if from_lanes < #members or #members > share then
    return items, true
  end
  local length = list and #items == share and redis.pcall('LLEN', list)
  return items, type(length) == 'number' and length > (read_counts[list] or 0)
end

-- Return up to `share` entries of a lane, and whether it has more.
local function read_lane(round, member, share)
  local is_fair = string.sub(member, -1) == 'f'
  local entries = first_entries(OWN, round.queue, member, round.digit, is_fair and string.format('%d', share + 1) or '1')
  local has_more = #entries > share
  entries[share + 1] = nil
  for _, entry in ipairs(entries) do
    round.is_entry[entry] = true
  end
  return entries, has_more
end

-- Read an equal share from each of these members of the turns. Return the entries and envelopes, interleaved, the new
-- scores and members of those that have more, and the other members.
local function read_shares(round, members, share)
  local shares = {}
  local longest = 0
  local back = {}
  local out = {}
  for at, member in ipairs(members) do
    local has_more
    if member == '' then
      shares[at], has_more = read_by_age(round, share)
    else
      shares[at], has_more = read_lane(round, member, share)
    end
    longest = math.max(longest, #shares[at])
    if has_more then
      back[#back + 1] = string.format('%d', next_lane_number(OWN))
      back[#back + 1] = member
    else
      out[#out + 1] = member
    end
  end
  local items = {}
  for place = 1, longest do
    for at = 1, #members do
      items[#items + 1] = shares[at][place]
    end
  end
  return items, back, out
end

-- Claim an equal share from each of these members of the turns, and move them to the back.
local function claim_round(round, members, share)
  local queue = round.queue
  round.is_entry = {}
  round.served_ordered = {}
  local items, back, out = read_shares(round, members, share)
  local entries = {}
  for _, item in ipairs(items) do
    entries[#entries + 1] = round.is_entry[item] and item or nil
  end
  local ready = OWN .. 'lanes-ready:' .. queue
  local stored = #entries > 0 and call_or_repair('HMGET', ready, unpack(entries)) or {}
  local raws = {}
  local entry_at = {} -- by index in `raws`
  local fair = {} -- the entries that leave their lane when they are claimed
  local count = 0
  for _, item in ipairs(items) do
    if round.is_entry[item] then
      count = count + 1
      if stored[count] then
        raws[#raws + 1] = stored[count]
        entry_at[#raws] = item
      end
      if not is_ordered(item) then
        fair[#fair + 1] = item
      end
    else
      raws[#raws + 1] = item
    end
  end
  examined = examined + math.max(#raws, #members)
  local held = claim(round.position, round.step, raws, entry_at)
  if held[1] then
    call_or_repair('HSET', OWN .. 'lanes-held:' .. queue, unpack(held))
  end
  in_chunks('ZADD', round.turns, back)
  in_chunks('HDEL', ready, entries)
  in_chunks('ZREM', OWN .. 'lanes:' .. queue, fair)
  in_chunks('ZREM', round.turns, out)
  in_chunks('ZREM', round.ordered_turns, round.served_ordered)
end

-- Return false if no lane has a turn. The caller then reads the list alone. `digit` is the step as it stands in entries,
-- and `list` is nil for the step +.
claim_lanes = function(position, step, digit, list)
  local queue = queues[position]
  local turns = OWN .. 'turns:' .. digit .. ':' .. queue
  local round = {position = position, queue = queue, step = step, digit = digit, list = list, turns = turns}
  local ordered_turns = OWN .. 'turns:' .. ORDERED_DIGIT .. ':' .. queue
  if digit == ORDERED_STEP and call_or_repair('ZCOUNT', ordered_turns, '-inf', BY_AGE_END) > 0 then
    round.ordered_turns = ordered_turns
  end
  if call_or_repair('ZCARD', turns) == 0 and not round.ordered_turns then
    return false
  end
  -- The list keeps its turn until it is empty. Otherwise a lane that is refilled for each step would always be ahead of it.
  if round.ordered_turns or (list and redis.call('EXISTS', list) == 1) then
    redis.call('ZADD', turns, 'NX', string.format('%d', next_lane_number(OWN)), '')
  end
  while room() > 0 do
    local wanted = room()
    local members = next_turns(turns, wanted)
    if #members == 0 then
      break
    end
    claim_round(round, members, math.floor(wanted / #members))
  end
  return true
end
