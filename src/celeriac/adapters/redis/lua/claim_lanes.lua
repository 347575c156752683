-- Part of step.lua: claims from the lanes of a queue in one priority step, of which its list is one.

-- The maximum number of skipped lanes that a step passes.
local passed, PASSED_MAX = 0, 20000

-- Return the next `wanted` lanes in turn that are not skipped. The caller must end the turn of each.
local function next_turns(turns, wanted)
  if not floors then
    return redis.call('ZRANGE', turns, '0', string.format('%d', wanted - 1))
  end
  local found, last_skipped, offset, count = {}, nil, 0, wanted
  while #found < wanted and passed < PASSED_MAX do
    local members = redis.call('ZRANGEBYSCORE', turns, '(' .. (floors[turns] or 0), '+inf', 'LIMIT', offset, count)
    local names = {}
    for at, member in ipairs(members) do
      names[at] = string.sub(member, 1, -3)
    end
    for at, is_skipped in ipairs(#names > 0 and redis.call('HMGET', SKIP, unpack(names)) or {}) do
      if #found == wanted then
        break
      elseif is_skipped then
        last_skipped, passed, offset = members[at], passed + 1, -1
      else
        found[#found + 1] = members[at]
      end
      offset = offset + 1
    end
    if last_skipped then
      floors[turns], last_skipped = redis.call('ZSCORE', turns, last_skipped), nil
      redis.call('HSET', SKIP, ' floors', cmsgpack.pack(floors))
    end
    if #members < count then
      break
    end
    count = math.min(2 * count, CHUNK)
  end
  is_cut_short = is_cut_short or passed >= PASSED_MAX
  return found
end

-- Claim an equal share from each of these lanes, interleaved, and move them to the back of the turns.
local function claim_round(position, step, list, turns, members, share)
  local queue, digit, read = queues[position], string.format('%d', step), string.format('%d', share + 1)
  local shares, longest, back, out = {}, 0, {}, {}
  for at, member in ipairs(members) do
    local has_more = false
    if member == '' then
      shares[at] = next_of(list, share) or {}
      has_more = #shares[at] == share and redis.call('LLEN', list) > (taken[list] or 0)
    elseif string.sub(member, -1) == 'o' then
      shares[at] = first_entries(OWN, queue, member, digit, '1')
    else
      shares[at] = first_entries(OWN, queue, member, digit, read)
      has_more, shares[at][share + 1] = #shares[at] > share, nil
    end
    longest = math.max(longest, #shares[at])
    if has_more then
      back[#back + 1] = string.format('%d', next_lane_number(OWN))
      back[#back + 1] = member
    else
      out[#out + 1] = member
    end
  end
  local entries = {}
  for place = 1, longest do
    for at, member in ipairs(members) do
      entries[#entries + 1] = member ~= '' and shares[at][place] or nil
    end
  end
  local ready = OWN .. 'lanes-ready:' .. queue
  local stored = #entries > 0 and call_or_repair('HMGET', ready, unpack(entries)) or {}
  local raws, entry_at, fair, count = {}, {}, {}, 0
  for place = 1, longest do
    for at, member in ipairs(members) do
      local raw = shares[at][place]
      if raw and member ~= '' then
        count = count + 1
        entry_at[#raws + 1], raw = stored[count] and raw or nil, stored[count]
        fair[#fair + 1] = string.sub(member, -1) == 'f' and entries[count] or nil
      end
      raws[#raws + 1] = raw or nil
    end
  end
  examined = examined + math.max(#raws, #members)
  local away = claim(position, step, raws, entry_at)
  if away[1] then
    call_or_repair('HSET', OWN .. 'lanes-held:' .. queue, unpack(away))
  end
  in_chunks('ZADD', turns, back)
  in_chunks('HDEL', ready, entries)
  in_chunks('ZREM', OWN .. 'lanes:' .. queue, fair)
  in_chunks('ZREM', turns, out)
end

-- Return false if no lane has a turn. The caller then reads the list alone.
claim_lanes = function(position, step, list)
  local turns = OWN .. 'turns:' .. string.format('%d', step) .. ':' .. queues[position]
  if call_or_repair('ZCARD', turns) == 0 then
    return false
  end
  -- The list keeps its turn until it is empty. Otherwise a lane that is freed by each step would always be ahead of it.
  if redis.call('EXISTS', list) == 1 then
    redis.call('ZADD', turns, 'NX', string.format('%d', next_lane_number(OWN)), '')
  end
  while room() > 0 do
    local wanted = room()
    local members = next_turns(turns, wanted)
    if #members == 0 then
      break
    end
    claim_round(position, step, list, turns, members, math.floor(wanted / #members))
  end
  return true
end
