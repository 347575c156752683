"""A small Redis client built on hiredis: URLs, connections, Sentinel, Cluster and scripts."""
