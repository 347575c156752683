-- Scan one chunk of a key that holds messages, and renew the expired cancellations of the messages found.
-- KEYS: the cancellations; the key to scan.
-- ARGV: "hash", "due" or "list"; the cursor; the chunk size; the expiry cutoff time; the renewal in seconds.
-- Returns the next cursor ("0" at the end) and the number of messages seen.
--@include clock
--@include owners
local kind = ARGV[1]
local from = ARGV[2]
local count = tonumber(ARGV[3])
local expired = tonumber(ARGV[4])
local keep = tonumber(ARGV[5])
local raws = {}
local on = '0'
if kind == 'list' then
  -- Scan from the producers' end, so that concurrent pushes only cause some messages to be seen twice.
  raws = redis.pcall('LRANGE', KEYS[2], from, from + count - 1)
  on = #raws == count and string.format('%d', from + count) or '0'
else
  local reply = redis.pcall(kind == 'due' and 'ZSCAN' or 'HSCAN', KEYS[2], from, 'COUNT', count)
  if reply[2] then -- otherwise the key has the wrong type and holds no messages
    on = reply[1]
    for at = kind == 'due' and 1 or 2, #reply[2], 2 do
      raws[#raws + 1] = reply[2][at]
    end
  end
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
