-- Read which tasks the next messages of a queue are for, without changing anything (see `Backlog.next_tasks`).
-- KEYS: the queue's due set; the entries of its lanes; their ready messages; its lists; its turns.
-- ARGV: the number of messages to read from each of these three sources; the bytes at which to stop there; the number
-- of lists; the level of each of the turns.
-- Returns the names as they stand in JSON, with '' for a message that has no such header.
--@include envelopes
local now = server_time()
local limit = tonumber(ARGV[1])
local bytes_max = tonumber(ARGV[2])
local last_list = 3 + tonumber(ARGV[3])
local PLACEHOLDER_START = '{"celeriac_placeholder": ' -- as in placeholder.lua

local is_named = {}
local count = 0
local bytes = 0

-- Note each text that follows `key`. Decoding the envelope would take far longer, and a name too many does no harm.
local function note_after(raw, key, pattern)
  local name = nil
  local _, at = string.find(raw, key, 1, true)
  while at do
    name = string.match(raw, pattern, at + 1) or name
    if name then
      is_named[name] = true
    end
    _, at = string.find(raw, key, at, true)
  end
  return name
end

local function note(raw)
  if (due_of(raw) or 0) > now then
    return -- a delayed message stays in its list until a claim reaches it
  end
  local name = note_after(raw, 'task":', '^ ?"([^"]*)"')
  if name then
    note_after(raw, '_serves":', '^ ?{[^}]-"name": ?"([^"]*)"')
  elseif string.sub(raw, 1, #PLACEHOLDER_START) ~= PLACEHOLDER_START then
    is_named[''] = true
  end
end

-- Note the envelopes that `read` returns (see `read_range`), within what is left of the limits.
local function note_all(read)
  local raws, size = read_range(read, limit - count, bytes_max - bytes)
  for _, raw in ipairs(raws) do
    if raw then
      note(raw)
    end
  end
  count = count + #raws
  bytes = bytes + size
end

-- Return an equal share of the entries of each of the next lanes, interleaved.
local function next_entries()
  if redis.call('ZCARD', KEYS[2]) <= limit then
    return redis.call('ZRANGE', KEYS[2], 0, -1)
  end
  local lanes = {}
  for at = last_list + 1, #KEYS do
    for _, member in ipairs(#lanes < limit and redis.call('ZRANGE', KEYS[at], 0, limit - #lanes - 1) or {}) do
      lanes[#lanes + 1] = member .. ARGV[3 + at - last_list]
    end
  end
  local share = math.floor(limit / math.max(1, #lanes))
  local shares = {}
  for at, lane in ipairs(lanes) do
    shares[at] = redis.call('ZRANGEBYLEX', KEYS[2], '[' .. lane, '(' .. lane .. '!', 'LIMIT', 0, share)
  end
  local entries = {}
  for nth = 1, share do
    for at = 1, #lanes do
      entries[#entries + 1] = shares[at][nth]
    end
  end
  return entries
end

for at = 4, last_list do
  note_all(function(offset, size)
    return reversed(redis.call('LRANGE', KEYS[at], -offset - size, -offset - 1))
  end)
end

if redis.call('EXISTS', KEYS[1], KEYS[3]) > 0 then
  count = 0
  bytes = 0
  note_all(function(offset, size)
    return redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', string.format('%.6f', now), 'LIMIT', offset, size)
  end)

  count = 0
  bytes = 0
  local entries = next_entries()
  note_all(function(offset, size)
    local last = math.min(offset + size, #entries)
    return offset < last and redis.call('HMGET', KEYS[3], unpack(entries, offset + 1, last)) or {}
  end)
end

local names = {}
for name in pairs(is_named) do
  names[#names + 1] = name
end
return names
