-- Find the first delayed message with some text in a range of a due set or of a list.
-- KEYS: the set or the list. ARGV: 'due' or 'list'; the first distance from its front; the number of messages; the bytes
-- at which to stop; the text.
-- Returns the number of messages read, and the match. That is nil, or for a set the member's score and its 16 hex
-- digits, or for a list the message's distance from the front.
--@include envelopes
--@include list_ranges
local first = tonumber(ARGV[2])
local count = tonumber(ARGV[3])
local bytes_max = tonumber(ARGV[4])
local text = ARGV[5]
if ARGV[1] == 'due' then
  local members = read_range(function(offset, size)
    return redis.call('ZRANGE', KEYS[1], first + offset, first + offset + size - 1)
  end, count, bytes_max)
  for _, member in ipairs(members) do
    if string.find(member, text, 1, true) then
      return {#members, {redis.call('ZSCORE', KEYS[1], member), string.sub(member, 1, 16)}}
    end
  end
  return {#members, false}
end

local raws = read_list(KEYS[1], first, count, bytes_max)
for at, raw in ipairs(raws) do
  if string.find(raw, text, 1, true) and due_of(raw) then
    return {#raws, first + at - 1}
  end
end
return {#raws, false}
