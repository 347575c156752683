-- The handling of keys that another program has overwritten.

-- Keys of the wrong type, or a key, a newline and another problem. The caller logs them.
local bad_keys = {}

-- Return whether an error means that the key holds the wrong kind of value.
local function is_wrong_type(reply)
  local text = reply['err']
  return string.find(text, 'WRONGTYPE', 1, true)
    or string.find(text, 'not an integer', 1, true)
    or string.find(text, 'would overflow', 1, true)
end

-- Return whether a reply is an error, and if so, add the key to `bad_keys`.
local function is_bad_key(reply, key)
  if type(reply) == 'table' and reply['err'] then
    bad_keys[#bad_keys + 1] = is_wrong_type(reply) and key or key .. '\n' .. reply['err']
    return true
  end
  return false
end

-- Run a command on one of Celeriac's own keys when it must not fail, because the message has nowhere else to go. A
-- value of the wrong type is first renamed to <key>:wrong-type.
local function call_or_repair(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if not is_bad_key(reply, key) then
    return reply
  end
  if is_wrong_type(reply) then
    redis.call('RENAME', key, key .. ':wrong-type')
    bad_keys[#bad_keys] = key .. '\nrenamed'
  end
  return redis.call(command, key, ...)
end
