-- Read messages of a list in the order of their delivery.
-- KEYS: the list. ARGV: the first position; the number of messages; the bytes at which to stop.
--@include list_ranges
return (read_list(KEYS[1], tonumber(ARGV[1]), tonumber(ARGV[2]), tonumber(ARGV[3])))
