-- Functions that store result records, for inclusion in other scripts.
-- A SUCCESS is never replaced, and each record is published to waiters on the channel named after its key.

-- Return 1 if the record at a key is a SUCCESS, 0 if not, or 2 if it is compressed and cannot be read here.
-- Every serializer puts the state near the start, except YAML, which sorts keys, and other software with its own order.
local function success_at(key)
  local head = redis.pcall('GETRANGE', key, 0, 63)
  if type(head) ~= 'string' or head == '' then
    return 0 -- the key is missing or has another type, which the new record replaces
  end
  local first = string.byte(head, 1)
  if first == 123 then -- {
    local state = string.match(head, '^{"status": ?"([^"\\]*)"')
    if state then
      return state == 'SUCCESS' and 1 or 0
    end
    local ok, told = pcall(cjson.decode, redis.call('GET', key))
    return ok and type(told) == 'table' and told['status'] == 'SUCCESS' and 1 or 0
  elseif first == 0 then
    if string.sub(head, 1, 19) == '\0celery-compressed\0' then
      return 2
    end
    return string.sub(head, 1, 18) == '\0celeriac\0SUCCESS\0' and 1 or 0
  elseif first == 128 and string.byte(head, 2) and string.byte(head, 2) <= 5 then -- pickle
    local at = string.find(head, 'status', 1, true)
    local said = at and string.find(head, 'SUCCESS', at, true)
    return said and said - at <= 16 and 1 or 0
  elseif first and first >= 128 then -- msgpack
    local at = string.find(head, '\166status', 1, true)
    return at and at <= 6 and string.sub(head, at + 7, at + 14) == '\167SUCCESS' and 1 or 0
  end
  local told = '\n' .. redis.call('GET', key) .. '\n'
  return string.find(told, '\nstatus: SUCCESS\n', 1, true) and 1 or 0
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
