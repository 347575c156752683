"""A fake of the parts of the Couchbase client that the adapter uses. It keeps the documents in memcached."""
