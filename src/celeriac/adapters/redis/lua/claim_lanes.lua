-- Part of step_claim.lua: claims from the lanes of a queue in one priority step, of which its list is one.

-- The maximum number of skipped lanes that a step passes.
local PASSED_MAX = 20000
local passed = 0

-- Return the next `wanted` lanes in turn that are not skipped. The caller must end the turn of each.
local function next_turns(turns, wanted)
  if not floors then
    return redis.call('ZRANGE', turns, '0', string.format('%d', wanted - 1))
  end
  local found = {}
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

-- Read up to `share` entries from each of these lanes, or envelopes if the member is the list. Return these shares, the
-- length of the longest, the new scores and members of the lanes that have more, and the members of the others.
local function read_shares(queue, step, list, members, share)
  local digit = string.format('%d', step)
  local read = string.format('%d', share + 1)
  local shares = {}
  local longest = 0
  local back = {}
  local out = {}
  for at, member in ipairs(members) do
    local has_more = false
    if member == '' then
      shares[at] = next_of(list, share) or {}
      has_more = #shares[at] == share and redis.call('LLEN', list) > (read_counts[list] or 0)
    elseif string.sub(member, -1) == 'o' then
      shares[at] = first_entries(OWN, queue, member, digit, '1')
    else
      shares[at] = first_entries(OWN, queue, member, digit, read)
      has_more = #shares[at] > share
      shares[at][share + 1] = nil
    end
    longest = math.max(longest, #shares[at])
    if has_more then
      back[#back + 1] = string.format('%d', next_lane_number(OWN))
      back[#back + 1] = member
    else
      out[#out + 1] = member
    end
  end
  return shares, longest, back, out
end

-- Claim an equal share from each of these lanes, interleaved, and move them to the back of the turns.
local function claim_round(position, step, list, turns, members, share)
  local queue = queues[position]
  local shares, longest, back, out = read_shares(queue, step, list, members, share)
  local entries = {}
  for place = 1, longest do
    for at, member in ipairs(members) do
      if member ~= '' and shares[at][place] then
        entries[#entries + 1] = shares[at][place]
      end
    end
  end
  local ready = OWN .. 'lanes-ready:' .. queue
  local stored = #entries > 0 and call_or_repair('HMGET', ready, unpack(entries)) or {}
  local raws = {}
  local entry_at = {} -- by index in `raws`
  local fair = {} -- the entries that leave their lane when they are claimed
  local count = 0
  for place = 1, longest do
    for at, member in ipairs(members) do
      local item = shares[at][place]
      if item and member == '' then
        raws[#raws + 1] = item
      elseif item then
        count = count + 1
        if stored[count] then
          raws[#raws + 1] = stored[count]
          entry_at[#raws] = item
        end
        if not is_ordered(item) then
          fair[#fair + 1] = item
        end
      end
    end
  end
  examined = examined + math.max(#raws, #members)
  local held = claim(position, step, raws, entry_at)
  if held[1] then
    call_or_repair('HSET', OWN .. 'lanes-held:' .. queue, unpack(held))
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
