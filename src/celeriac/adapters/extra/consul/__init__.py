"""Consul's key-value store as a broker and as a result backend."""
