-- Find the messages in a range of a list that are not due yet.
-- KEYS: the list. ARGV: the first and last index; the maximum number of envelopes to return.
-- Returns the number of such messages, and then their envelopes.
--@include clock
--@include envelopes
local now = server_time()
local result = {0}
for _, raw in ipairs(redis.call('LRANGE', KEYS[1], ARGV[1], ARGV[2])) do
  local due_at = due_of(raw)
  if due_at and due_at > now then
    result[1] = result[1] + 1
    if result[1] <= tonumber(ARGV[3]) then
      result[#result + 1] = raw
    end
  end
end
return result
