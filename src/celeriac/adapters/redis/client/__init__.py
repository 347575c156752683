"""A small Redis client: RESP, URLs, connections, Sentinel, Cluster and scripts.

A *failover list* is a URL with several independent servers, of which one is used at a time.
"""
