-- Delete the waiting messages of a queue. KEYS: its due set, then its lists. Returns the number of messages.
local count = redis.call('ZCARD', KEYS[1])
for place = 2, #KEYS do
  count = count + redis.call('LLEN', KEYS[place])
end
redis.call('UNLINK', unpack(KEYS))
return count
