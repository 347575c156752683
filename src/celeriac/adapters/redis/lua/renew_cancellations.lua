-- Scan one chunk of a key that holds messages, and renew the expired cancellations of the messages found.
-- KEYS: the cancellations; the key to scan.
-- ARGV: "hash", "due" or "list"; the cursor; the chunk size; the expiry cutoff time; the renewal in seconds; the bytes
-- at which the chunk ends.
-- Returns the next cursor ("0" at the end) and the number of messages seen.
--@include clock
--@include list_ranges
--@include owners
local kind = ARGV[1]
local from = ARGV[2]
local count = tonumber(ARGV[3])
local expired = tonumber(ARGV[4])
local keep = tonumber(ARGV[5])
local bytes_max = tonumber(ARGV[6])
local raws = {}
local on = '0'
if kind == 'list' then
  -- Scan from the producers' end, so that concurrent pushes only cause some messages to be seen twice.
  local length = redis.pcall('LLEN', KEYS[2])
  local position = type(length) == 'number' and length - from or 0 -- a key of the wrong type holds no messages
  raws = read_list_before(KEYS[2], position, count, bytes_max)
  on = #raws < position and string.format('%d', from + #raws) or '0'
else
  local cursor = from -- nil after the end
  raws = read_range(function(_, size)
    local run = {}
    while cursor and #run < size do
      local reply = redis.pcall(kind == 'due' and 'ZSCAN' or 'HSCAN', KEYS[2], cursor, 'COUNT', size - #run)
      local found = reply[2] or {} -- a key of the wrong type holds no messages
      cursor = reply[1] ~= '0' and reply[1] or nil
      for at = kind == 'due' and 1 or 2, #found, 2 do
        run[#run + 1] = found[at]
      end
    end
    return run
  end, count, bytes_max, {keeps_all = true})
  on = cursor or '0'
end
local asked = {}
local ids = {}
local function ask(id)
  if not asked[id] then
    asked[id] = true
    ids[#ids + 1] = id
  end
end
for _, raw in ipairs(raws) do
  for _, id in ipairs(owners_of(raw)) do
    ask(id)
  end
  for id in string.gmatch(raw, '"id": ?"([^"]*)"') do
    ask(id)
  end
  for id in string.gmatch(raw, '"correlation_id": ?"([^"]*)"') do
    ask(id)
  end
end
redis.call('ZREM', KEYS[1], '') -- a server at maxmemory allows this write, and then all later ones
local until_at = string.format('%.6f', server_time() + keep)
for _, id in ipairs(ids) do
  local score = redis.call('ZSCORE', KEYS[1], id)
  if score and tonumber(score) <= expired then
    redis.call('ZADD', KEYS[1], until_at, id)
  end
end
return {on, #raws}
