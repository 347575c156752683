-- Remove from the index those of some letters that a release without the index has revived or deleted.
-- KEYS: the prefix of Celeriac's own keys. ARGV: the numbers of the letters.
--@include dead_letters
--@include maxmemory
allow_at_maxmemory(KEYS[1])
for _, number in ipairs(ARGV) do
  if redis.call('HEXISTS', KEYS[1] .. 'letters', number) == 0 then
    unindex_letter(KEYS[1], number)
  end
end
return 0
