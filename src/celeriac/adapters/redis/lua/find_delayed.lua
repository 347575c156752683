-- Find the messages in a range of a list that are not due yet.
-- KEYS: the list. ARGV: the first position; the number of messages; the bytes at which to stop; the maximum number of
-- envelopes to return.
-- Returns the number of messages read, their bytes, the number of those that are not due, and a list of their envelopes.
--@include clock
--@include envelopes
--@include list_ranges
local now = server_time()
local raws, bytes = read_list(KEYS[1], tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3]))
local late = 0
local found = {}
for _, raw in ipairs(raws) do
  local due_at = due_of(raw)
  if due_at and due_at > now then
    late = late + 1
    if late <= tonumber(ARGV[4]) then
      found[late] = raw
    end
  end
end
return {#raws, bytes, late, found}
