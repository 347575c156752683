-- Make a chord wait again for failed members.
-- KEYS: as in chord_failures.lua. ARGV: '1' to change nothing; the lifetime of a reopened chord in seconds; the members.
-- Returns {} if the chord is gone, else its earlier state: {number of failures, 1 if it has failed, {a state for each
-- member: 0 not counted, 1 counted as a failure, 2 counted otherwise}}.
--@include maxmemory
--@include chord_failures
allow_at_maxmemory(failures)

local completed_by = redis.call('HGET', failures, 'completed_by')
local total = redis.call('HLEN', failures) - (completed_by and 1 or 0)
-- Celery's workers shorten the lifetimes of the keys that they know, and a server may evict any one.
if redis.call('EXISTS', size) == 0 or redis.call('EXISTS', dispatch) == 1 then
  return {}
end
if (total > 0 and redis.call('EXISTS', results) == 0) or (completed_by and redis.call('EXISTS', extra) == 0) then
  return {}
end
local states = {}
for at = 3, #ARGV do
  local member = ARGV[at]
  local is_failed = redis.call('HEXISTS', failures, member) == 1
  states[at - 2] = is_failed and 1 or 2 * redis.call('SISMEMBER', counted, member)
  if is_failed and ARGV[1] == '0' then
    if member == completed_by then -- its next run is no repetition
      redis.call('HSET', failures, 'completed_by', '')
    end
    withdraw(member)
  end
end
if completed_by and redis.call('EXISTS', failures) == 0 then
  keep_chord(math.max(tonumber(ARGV[2]), redis.call('TTL', size)))
end
return {total, completed_by and 1 or 0, states}
