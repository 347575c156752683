-- Find the first delayed message with some text in a range of a due set or of a list.
-- KEYS: the set or the list. ARGV: 'due' or 'list'; the first and last distance from its front; the text.
-- Returns nil, or for a set the member's score and its 16 hex digits, or for a list the message's distance from the front.
--@include envelopes
local first = tonumber(ARGV[2])
local last = tonumber(ARGV[3])
local text = ARGV[4]
if ARGV[1] == 'due' then
  for _, member in ipairs(redis.call('ZRANGE', KEYS[1], first, last)) do
    if string.find(member, text, 1, true) then
      return {redis.call('ZSCORE', KEYS[1], member), string.sub(member, 1, 16)}
    end
  end
  return nil
end
local raws = redis.call('LRANGE', KEYS[1], -last - 1, -first - 1)
for at = #raws, 1, -1 do
  if string.find(raws[at], text, 1, true) and due_of(raws[at]) then
    return first + #raws - at
  end
end
return nil
