-- Find the claims whose messages may belong to some task ids, so that the others need not be sent and decoded.
-- KEYS: Celery's claim registry. ARGV: the bytes at which to stop; a text that is part of each id; the tags of claims.
-- Returns the number of tags read, and the values of those claims.
--@include ranges

-- Return whether the headers begin as those of Celeriac and Celery do: "headers": {"lang":"py","task":"shop.pay", ...
-- A message without a task header may be in protocol 1, and have its id only in the encoded body.
local function has_task_header(value)
  local _, last = string.find(value, '"headers":', 1, true)
  return last and string.find(value, '^ ?{"lang": ?"py", ?"task": ?"', last + 1)
end

local values = read_range(function(offset, size)
  return redis.call('HMGET', KEYS[1], unpack(ARGV, offset + 3, offset + size + 2))
end, #ARGV - 2, tonumber(ARGV[1]))

local found = {}
for _, value in ipairs(values) do
  if value and (string.find(value, ARGV[2], 1, true) or not has_task_header(value)) then
    found[#found + 1] = value
  end
end
return {#values, found}
