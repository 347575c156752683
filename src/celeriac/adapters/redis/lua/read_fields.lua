-- Read the messages in some fields of a hash. KEYS: the hash. ARGV: the bytes at which to stop; the fields.
-- Returns the values of the first fields, with nil for a missing one.
--@include ranges
return (read_range(function(offset, size)
  return redis.call('HMGET', KEYS[1], unpack(ARGV, offset + 2, offset + size + 1))
end, #ARGV - 1, tonumber(ARGV[1])))
