"""A small Redis client: RESP, URLs, connections, Sentinel, Cluster and scripts."""
