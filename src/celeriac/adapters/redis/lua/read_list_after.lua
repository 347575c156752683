-- Search a list towards its front for a message, and read those that follow it.
-- KEYS: the list. ARGV: the position before which to search; the number of messages to search; the first hex digits of
-- the message's SHA-1 digest; the number of messages to read; the bytes at which the search stops, and the reading too.
-- Returns the position after the message, and the messages from there on. If it was not found, returns the position
-- before which the search can go on, and nil.
--@include list_ranges
local list = KEYS[1]
local position = math.min(tonumber(ARGV[1]), redis.call('LLEN', list))
local digits = ARGV[3]
local bytes_max = tonumber(ARGV[5])

local function is_wanted(raw)
  return raw and string.sub(redis.sha1hex(raw), 1, #digits) == digits
end

-- Unless workers take messages, it is the first one.
local skipped = 0
if not (position > 0 and is_wanted(redis.call('LINDEX', list, -position))) then
  local raws = read_list_before(list, position, tonumber(ARGV[2]), bytes_max)
  repeat
    skipped = skipped + 1
  until skipped >= #raws or is_wanted(raws[skipped + 1])
  if skipped >= #raws then
    return {position - #raws, false}
  end
end
return {position - skipped, (read_list(list, position - skipped, tonumber(ARGV[4]), bytes_max))}
