-- Find the claims whose messages may belong to some task ids, so that the others need not be sent and decoded.
-- KEYS: Celery's claim registry. ARGV: the bytes at which to stop; a text that is part of each id; the tags of claims.
-- Returns the number of tags read, and the values of those claims.
--@include ranges
local text = ARGV[2]

-- The headers of Celeriac and Celery follow the body, and begin like this:
--   "headers": {"lang":"py","task":"shop.pay","id":"order-17", ...
-- Any other message may match. In protocol 1, for example, the id is only in the encoded body.
local function may_match(value)
  local _, last = string.find(value, '"headers":', 1, true)
  local has_usual_headers = last and string.find(value, '^ ?{"lang": ?"py", ?"task": ?"[^"]*", ?"id": ?"[^"]', last + 1)
  return not has_usual_headers or string.find(value, text, last, true)
end

local values = read_range(function(offset, size)
  return redis.call('HMGET', KEYS[1], unpack(ARGV, offset + 3, offset + size + 2))
end, #ARGV - 2, tonumber(ARGV[1]))

local found = {}
for _, value in ipairs(values) do
  if value and may_match(value) then
    found[#found + 1] = value
  end
end
return {#values, found}
