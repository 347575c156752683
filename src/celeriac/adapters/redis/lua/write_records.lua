--@include maxmemory
--@include records
-- Store result records.
-- KEYS: the record keys. ARGV: for each record, its value and its lifetime in milliseconds ('0' for none); then,
-- optionally, a prefix for allow_at_maxmemory.
-- Returns the zero-based positions of the records whose key holds a compressed value that the caller must inspect.
if #ARGV > 2 * #KEYS then
  allow_at_maxmemory(ARGV[#ARGV])
end
local unsure = {}
for at = 1, #KEYS do
  if store_record(KEYS[at], ARGV[2 * at - 1], ARGV[2 * at]) == UNREADABLE then
    unsure[#unsure + 1] = at - 1
  end
end
return unsure
