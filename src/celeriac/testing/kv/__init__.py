"""Parts of `celeriac.testing.kv_suite`."""
