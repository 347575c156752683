-- Functions that store result records, for inclusion in other scripts.
-- A SUCCESS is never replaced, and each record is published to waiters on the channel named after its key.

-- Whether the record at a key is a SUCCESS: 1 yes, 0 no, 2 only its serializer can tell, so the caller must decode it.
local function success_at(key)
  local head = redis.pcall('GETRANGE', key, 0, 63)
  if type(head) ~= 'string' or head == '' then
    return 0 -- the key is missing or has another type, which the new record replaces
  end
  if string.sub(head, 1, 12) == '{"status": "' then -- the usual form, which needs no pattern
    return string.sub(head, 13, 20) == 'SUCCESS"' and 1 or 0
  end
  -- How a record starts whose first field is its state: JSON, pickle (protocols 4 and 5), msgpack, and our own prefix.
  -- Each pattern captures what follows; beside it is what follows in a SUCCESS.
  local forms = {
    {'^{"status": ?"(.*)', 'SUCCESS"'},
    {'^\128[\4\5]\149........}\148%(\140\6status\148\140(.*)', '\7SUCCESS'},
    {'^[\129-\143]\166status(.*)', '\167SUCCESS'},
    {'^%zceleriac%z(.*)', 'SUCCESS\0'},
  }
  for _, form in ipairs(forms) do
    local rest = string.match(head, form[1])
    if rest then
      return string.sub(rest, 1, #form[2]) == form[2] and 1 or 0
    end
  end
  return 2
end

-- Store a record unconditionally for `ms` milliseconds ('0' for no expiry) and publish it.
local function put_record(key, value, ms)
  if ms == '0' then
    redis.call('SET', key, value)
  else
    redis.call('SET', key, value, 'PX', ms)
  end
  redis.call('PUBLISH', key, value)
end

-- Like put_record, but never replace a SUCCESS.
-- Returns 1 if stored, 0 if a SUCCESS exists, or 2 if the caller must first inspect a compressed record.
local function store_record(key, value, ms)
  local stored
  if ms == '0' then
    stored = redis.call('SET', key, value, 'NX')
  else
    stored = redis.call('SET', key, value, 'PX', ms, 'NX')
  end
  if not stored then
    local success = success_at(key)
    if success ~= 0 then
      return success == 1 and 0 or 2
    end
    put_record(key, value, ms)
    return 1
  end
  redis.call('PUBLISH', key, value)
  return 1
end
