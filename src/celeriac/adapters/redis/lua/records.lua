-- Functions that store result records, for inclusion in other scripts.
-- A SUCCESS is never replaced, and each record is published to waiters on the channel named after its key.
-- A script that stores records must define IS_CLUSTER first.

local SUCCESS = 'success'
local REPLACEABLE = 'replaceable' -- another state, or no record
local UNREADABLE = 'unreadable' -- only its serializer can tell, so the caller must decode it

-- Return SUCCESS, REPLACEABLE or UNREADABLE for the record at a key.
local function record_at(key)
  local head = redis.pcall('GETRANGE', key, 0, 63)
  if type(head) ~= 'string' or head == '' then
    return REPLACEABLE -- the key is missing or has another type, which the new record replaces
  end
  if string.sub(head, 1, 12) == '{"status": "' then -- the usual form, which needs no pattern
    return string.sub(head, 13, 20) == 'SUCCESS"' and SUCCESS or REPLACEABLE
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
    local pattern, success = unpack(form)
    local rest = string.match(head, pattern)
    if rest then
      return string.sub(rest, 1, #success) == success and SUCCESS or REPLACEABLE
    end
  end
  return UNREADABLE
end

-- Send a record to its waiters. A cluster copies a PUBLISH to all its nodes, and an SPUBLISH only within the shard.
-- Celeriac's waiters subscribe in both ways and Celery's only in the plain way, so a surplus of plain subscribers shows
-- that PUBLISH is needed too.
local function publish_record(key, value)
  if IS_CLUSTER then
    local reached = redis.pcall('SPUBLISH', key, value) -- an error before Redis 7, or if ACL rules forbid it
    if type(reached) == 'number' then
      local plain = redis.pcall('PUBSUB', 'NUMSUB', key)[2]
      if plain and plain <= reached then
        return
      end
    end
  end
  redis.pcall('PUBLISH', key, value) -- ACL rules may forbid the channel, and an error would leave a commit half done
end

-- Store a record unconditionally for `ms` milliseconds ('0' for no expiry) and publish it.
local function put_record(key, value, ms)
  if ms == '0' then
    redis.call('SET', key, value)
  else
    redis.call('SET', key, value, 'PX', ms)
  end
  publish_record(key, value)
end

-- Like put_record, but never replace a SUCCESS.
-- Returns what `record_at` says about the earlier record. The new one is stored only if that is REPLACEABLE.
local function store_record(key, value, ms)
  local stored
  if ms == '0' then
    stored = redis.call('SET', key, value, 'NX')
  else
    stored = redis.call('SET', key, value, 'PX', ms, 'NX')
  end
  if stored then
    publish_record(key, value)
    return REPLACEABLE
  end
  local earlier = record_at(key)
  if earlier == REPLACEABLE then
    put_record(key, value, ms)
  end
  return earlier
end
